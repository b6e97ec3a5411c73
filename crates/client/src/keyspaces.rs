//! Creating, altering, dropping and listing keyspaces.

use std::time::Duration;

use quorate_proto::keyspace::DEFAULT_KEYSPACE;
use quorate_proto::v1::keyspaces_client::KeyspacesClient;
use quorate_proto::v1::{
    AlterKeyspaceRequest, CreateKeyspaceRequest, DropKeyspaceRequest, KeyspaceSettings,
    KeyspaceStatus, ListKeyspacesRequest, ShapeReport,
};
use tonic::Request;

use crate::AdminRequest;
use crate::attempt::explain_unknown_method;
use crate::client::Client;
use crate::error::Result;
use crate::kv::builder::wire_ttl;

impl Client {
    /// Creates a keyspace, and waits until it can be used through every connected node.
    ///
    /// # Errors
    /// See [`Client::admin`]. An existing name or an unsatisfiable placement is refused.
    pub async fn create_keyspace(&self, request: CreateKeyspaceRequest) -> Result<ShapeReport> {
        self.admin(AdminRequest::CreateKeyspace(request)).await
    }

    /// Creates a keyspace that nodes can serve over the etcd API, with default settings.
    ///
    /// # Errors
    /// See [`Client::create_keyspace`].
    pub async fn create_etcd_keyspace(&self, name: impl Into<String>) -> Result<ShapeReport> {
        let request = CreateKeyspaceRequest { name: name.into(), etcd: true, ..Default::default() };
        self.create_keyspace(request).await
    }

    /// Changes the settings or partitions of a keyspace. Replicas move afterwards.
    ///
    /// # Errors
    /// See [`Client::admin`].
    pub async fn alter_keyspace(&self, request: AlterKeyspaceRequest) -> Result<ShapeReport> {
        self.admin(AdminRequest::AlterKeyspace(request)).await
    }

    /// Sets how long this handle's keyspace keeps changes for watches and snapshot reads. Zero
    /// turns the change history off.
    ///
    /// # Errors
    /// See [`Client::admin`].
    pub async fn set_retention(&self, retention: Duration) -> Result<ShapeReport> {
        let name = if self.keyspace.is_empty() { DEFAULT_KEYSPACE } else { &self.keyspace };
        let settings = KeyspaceSettings { retention: wire_ttl(retention), ..Default::default() };
        let request = AlterKeyspaceRequest {
            name: name.to_owned(),
            fields: vec!["retention".to_owned()],
            settings: Some(settings),
            ..Default::default()
        };
        self.alter_keyspace(request).await
    }

    /// Permanently deletes a keyspace and its data, and waits until the name can be reused.
    ///
    /// # Errors
    /// See [`Client::admin`]. The drop is refused while a shard has no reachable majority.
    pub async fn drop_keyspace(&self, name: impl Into<String>) -> Result<ShapeReport> {
        let request = DropKeyspaceRequest { name: name.into(), ..Default::default() };
        self.admin(AdminRequest::DropKeyspace(request)).await
    }

    /// Returns the definition and usage of each keyspace in which the caller has a permission.
    ///
    /// # Errors
    /// [`Error::NotApplied`](crate::Error::NotApplied) if no node responds.
    pub async fn keyspaces(&self) -> Result<Vec<KeyspaceStatus>> {
        self.list_keyspaces("").await
    }

    /// Returns the definition and usage of one keyspace.
    ///
    /// # Errors
    /// [`Error::Invalid`](crate::Error::Invalid) if it does not exist.
    pub async fn describe_keyspace(&self, name: &str) -> Result<KeyspaceStatus> {
        let name = if name.is_empty() { DEFAULT_KEYSPACE } else { name };
        Ok(self.list_keyspaces(name).await?.pop().unwrap_or_default())
    }

    async fn list_keyspaces(&self, name: &str) -> Result<Vec<KeyspaceStatus>> {
        let send = |channel, time| async move {
            let message = ListKeyspacesRequest { name: name.to_owned(), ..Default::default() };
            let mut request = Request::new(message);
            request.set_timeout(time);
            KeyspacesClient::new(channel)
                .list_keyspaces(request)
                .await
                .map_err(explain_unknown_method)
        };
        Ok(self.call_any_node(false, send).await?.keyspaces)
    }
}
