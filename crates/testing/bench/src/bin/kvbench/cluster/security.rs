//! Certificates and users for a secure cluster of either store.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_client::api::change_auth_request::Change;
use quorate_client::api::{AddUser, ChangeGrantRequest, Grant, Right};
use quorate_client::{Client, ClientConfig};
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, Permission, permission,
};
use quorate_proto::grant::AUTHORIZATION;
use quorate_tls::issue::CertificateAuthority;
use quorate_tls::{Certificates, Dialer, Files};

use super::{NodeAddresses, READY_TIMEOUT, StoreKind};
use crate::error::KvbenchError;
use crate::store::{Headers, OperationError};

const VALIDITY: Duration = Duration::from_secs(30 * 86_400);

/// The administrator, and its role.
const ROOT: &str = "root";

/// The user that trials run as, and its role. Unlike for `root`, the stores check its key range.
const USER: &str = "bench";

/// The prefix of the keys of trials, and the first key after it.
const KEYS: (&str, &str) = ("bench/", "bench0");

/// The PEM files of a node, for both clients and peers.
#[derive(Debug)]
pub(super) struct NodeTls {
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
    pub(super) authority: PathBuf,
}

/// Creates a CA under `home`, and gives each node a certificate and a dialer that trusts it.
pub(super) fn issue(home: &Path, nodes: &mut [NodeAddresses]) -> Result<(), String> {
    let end = SystemTime::now() + VALIDITY;
    let issuer = CertificateAuthority::create(&home.join("certs"), end)?;
    for (id, node) in (1..).zip(nodes) {
        let files = issuer.node(id, &[], end)?;
        let issued = files.identity.zip(files.authorities);
        let ((certificate, key), authority) = issued.ok_or("a certificate has no key or CA")?;
        node.tls = Some(NodeTls { certificate, key, authority });
        node.dialer = Dialer::of_client(Certificates::read(client_files(node))?, None)?;
    }
    Ok(())
}

/// Clients have no certificate, so only a token identifies them.
fn client_files(node: &NodeAddresses) -> Files {
    Files { authorities: node.tls.as_ref().map(|tls| tls.authority.clone()), ..Files::default() }
}

/// Creates the users, enables authentication, and returns headers with a login token of [`USER`].
pub(super) async fn enable_auth(
    kind: StoreKind,
    node: &NodeAddresses,
) -> Result<Headers, KvbenchError> {
    let password = format!("{:032x}", rand::random::<u128>());
    let headers = match kind {
        StoreKind::Etcd => Box::pin(enable_in_etcd(node, &password)).await,
        _ => Box::pin(enable_in_quorate(node, &password)).await,
    };
    let trial = format!("{}: enabling authentication", kind.name());
    headers.map_err(|OperationError(why)| KvbenchError::Trial { trial, why })
}

async fn enable_in_quorate(
    node: &NodeAddresses,
    password: &str,
) -> Result<Headers, OperationError> {
    let config = ClientConfig::new([&node.client])?.tls(client_files(node), None)?;
    let client = Client::new(config.timeout(READY_TIMEOUT));
    client.change_auth(Change::AddRole(USER.into())).await?;
    let grants = [Right::Read, Right::Write].map(|it| Grant::of_prefix(it, KEYS.0.as_bytes()));
    let (role, grants) = (USER.to_owned(), grants.to_vec());
    client.change_grant(ChangeGrantRequest { role, grants, ..Default::default() }).await?;
    for name in [ROOT, USER] {
        let user =
            AddUser { user: name.into(), password: password.into(), roles: vec![name.into()] };
        client.change_auth(Change::AddUser(user)).await?;
    }
    client.login(ROOT, password).await?;
    client.change_auth(Change::Enable(true)).await?;
    let token = client.login(USER, password).await?.token;
    Headers::with_token(AUTHORIZATION, &format!("Bearer {token}"))
}

async fn enable_in_etcd(node: &NodeAddresses, password: &str) -> Result<Headers, OperationError> {
    let mut auth = AuthClient::new(node.connect().await?);
    for name in [ROOT, USER] {
        auth.role_add(AuthRoleAddRequest { name: name.into() }).await?;
        let user = AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..Default::default()
        };
        auth.user_add(user).await?;
        let membership = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        auth.user_grant_role(membership).await?;
    }
    let perm = Some(Permission {
        perm_type: permission::Type::Readwrite as i32,
        key: KEYS.0.into(),
        range_end: KEYS.1.into(),
    });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: USER.into(), perm }).await?;
    auth.auth_enable(AuthEnableRequest {}).await?;
    let login = AuthenticateRequest { name: USER.into(), password: password.into() };
    let token = auth.authenticate(login).await?.into_inner().token;
    Headers::with_token("token", &token)
}
