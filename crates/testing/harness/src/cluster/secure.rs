//! TLS and authentication for test clusters.
//!
//! A certificate and its key share one file, so that both are replaced atomically.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_client::api::change_auth_request::Change;
use quorate_client::api::{AddUser, ChangeGrantRequest, GetInfoRequest, Grant, Reason};
use quorate_client::{Client, TlsFiles};
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_tls::issue::CertificateAuthority;
use tonic::transport::Channel;

use super::{Cluster, TIMEOUT};
use crate::clients::{channel, config};
use crate::wait::try_until;

const VALID: Duration = Duration::from_secs(365 * 24 * 3_600);

/// The user as which the harness administers a cluster.
pub const ADMIN: &str = "root";

/// The certificates of a cluster.
#[derive(Debug)]
pub struct Certificates {
    directory: PathBuf,
    /// The generation of the issuing CA.
    generation: u32,
}

impl Certificates {
    fn home(&self, generation: u32) -> PathBuf {
        self.directory.join(format!("authority-{generation}"))
    }

    /// Returns the issuing CA.
    ///
    /// # Panics
    /// If its files are missing.
    #[must_use]
    pub fn authority(&self) -> CertificateAuthority {
        CertificateAuthority::open(&self.home(self.generation)).expect("it was made")
    }

    fn begin_authority(&mut self) {
        self.generation += 1;
        let made =
            CertificateAuthority::create(&self.home(self.generation), SystemTime::now() + VALID);
        made.and_then(|it| it.revoke(&[])).expect("an authority");
    }

    /// Atomically replaces the file `name` with the concatenation of `files`.
    fn join(&self, name: &str, files: impl IntoIterator<Item = PathBuf>) -> PathBuf {
        let (file, beside) = (self.directory.join(name), self.directory.join("new"));
        let parts = files.into_iter().flat_map(|file| fs::read(file).expect("a readable TLS file"));
        fs::write(&beside, parts.collect::<Vec<u8>>()).expect("it can be written");
        fs::rename(&beside, &file).expect("it can be renamed");
        file
    }

    /// Publishes the CA certificates and revocation lists of generation `first` and later.
    fn trust_from(&self, first: u32) {
        for name in ["ca.crt", "ca.crl"] {
            self.join(name, (first..=self.generation).map(|it| self.home(it).join(name)));
        }
    }

    /// Issues a new node certificate with this lifetime.
    ///
    /// # Panics
    /// If it cannot be written.
    pub fn renew_node(&self, id: u64, valid: Duration) {
        let issued = self.authority().node(id, &[], SystemTime::now() + valid);
        self.keep(&format!("node-{id}"), issued.expect("a certificate"));
    }

    fn renew_user(&self, user: &str) {
        let issued = self.authority().client(user, SystemTime::now() + VALID);
        self.keep(&format!("user-{user}"), issued.expect("a certificate"));
    }

    fn keep(&self, holder: &str, issued: TlsFiles) {
        let (certificate, key) = issued.identity.expect("it was issued");
        self.join(&format!("{holder}.pem"), [certificate, key]);
    }

    fn files(&self, holder: &str) -> TlsFiles {
        let own = self.directory.join(format!("{holder}.pem"));
        let authorities = Some(self.directory.join("ca.crt"));
        TlsFiles { identity: Some((own.clone(), own)), authorities, revoked: None }
    }

    /// Returns a user's TLS files, issuing a certificate on first use.
    #[must_use]
    pub fn of_user(&self, user: &str) -> TlsFiles {
        if !self.directory.join(format!("user-{user}.pem")).exists() {
            self.renew_user(user);
        }
        self.files(&format!("user-{user}"))
    }

    /// Returns a node's TLS files, issuing a certificate on first use.
    #[must_use]
    pub fn of_node(&self, id: u64) -> TlsFiles {
        if !self.directory.join(format!("node-{id}.pem")).exists() {
            self.renew_node(id, VALID);
        }
        self.files(&format!("node-{id}"))
    }

    /// Revokes the certificate in these files.
    ///
    /// # Panics
    /// If the current CA did not issue it.
    pub fn revoke(&self, files: TlsFiles) {
        let certificates = Vec::from_iter(files.identity.map(|(certificate, _)| certificate));
        self.authority().revoke(&certificates).expect("it is revoked");
        self.trust_from(self.generation);
    }

    /// Returns the `kvctl` flags for these files.
    #[must_use]
    pub fn flags(files: &TlsFiles) -> Vec<String> {
        let identity = files.identity.iter().flat_map(|(cert, key)| [("cert", cert), ("key", key)]);
        let all = files.authorities.iter().map(|file| ("cacert", file)).chain(identity);
        all.map(|(flag, file)| format!("--{flag}={}", file.display())).collect()
    }

    pub(super) fn arguments(&self, id: u64) -> Vec<String> {
        let own = Self::flags(&TlsFiles { authorities: None, ..self.of_node(id) });
        let shared = [("client-ca", "ca.crt"), ("peer-ca", "ca.crt"), ("crl", "ca.crl")];
        let flag = |(flag, name)| format!("--{flag}={}", self.directory.join(name).display());
        own.into_iter().chain(shared.map(flag)).collect()
    }

    fn renew_all(&self) {
        for entry in fs::read_dir(&self.directory).expect("it is there").flatten() {
            let path = entry.path();
            let holder = Path::file_stem(&path).and_then(|stem| stem.to_str()?.split_once('-'));
            match holder {
                Some(("node", id)) => self.renew_node(id.parse().expect("an id"), VALID),
                Some(("user", user)) => self.renew_user(user),
                _ => {}
            }
        }
    }
}

impl Cluster {
    /// Enables mutual TLS from each node's next start. The harness then connects as [`ADMIN`].
    pub fn secure(&mut self) {
        let mut certificates =
            Certificates { directory: self.directory().join("certs"), generation: 0 };
        certificates.begin_authority();
        certificates.trust_from(1);
        self.certificates = Some(certificates);
        self.nodes.iter_mut().for_each(|node| drop(node.status_channel.take()));
    }

    /// Returns the cluster's certificates.
    ///
    /// # Panics
    /// Unless [`Cluster::secure`] was called.
    #[must_use]
    pub fn certificates(&self) -> &Certificates {
        self.certificates.as_ref().expect("the cluster has TLS")
    }

    /// The files of [`ADMIN`]; `None` without TLS.
    #[must_use]
    pub fn admin(&self) -> Option<TlsFiles> {
        self.certificates.as_ref().map(|it| it.of_user(ADMIN))
    }

    /// A client for all nodes that uses these TLS files.
    #[must_use]
    pub fn client_with(&self, tls: Option<&TlsFiles>) -> Client {
        let endpoints: Vec<_> = self.ids().into_iter().map(|id| self.endpoint(id)).collect();
        Client::new(config(&endpoints, tls))
    }

    /// A raw channel that uses these TLS files.
    #[must_use]
    pub fn channel_to(address: &str, tls: Option<&TlsFiles>) -> Channel {
        channel(address, tls, Duration::from_secs(2))
    }

    /// Changes users or roles, retrying until the cluster version allows it. Returns the token that
    /// the change created, if any.
    ///
    /// # Panics
    /// If the change fails.
    pub async fn change_auth(&self, change: Change) -> String {
        let client = self.client();
        let changed = try_until(TIMEOUT, || async {
            match client.change_auth(change.clone()).await {
                Err(it)
                    if matches!(it.reason(), Some(Reason::ChangeRefused | Reason::NoLeader)) =>
                {
                    None
                }
                changed => Some(changed),
            }
        });
        let changed = changed.await.unwrap_or_else(|| panic!("{change:?} is refused"));
        changed.unwrap_or_else(|error| panic!("{change:?}: {error}")).token
    }

    /// Adds a user, and a role of the same name with these grants.
    ///
    /// # Panics
    /// If a request fails.
    pub async fn add_user(&self, user: &str, grants: Vec<Grant>) {
        self.change_auth(Change::AddRole(user.to_owned())).await;
        if !grants.is_empty() {
            let request = ChangeGrantRequest { role: user.into(), grants, ..Default::default() };
            self.client().change_grant(request).await.expect("the rights are granted");
        }
        let new = AddUser { user: user.into(), roles: vec![user.into()], ..AddUser::default() };
        self.change_auth(Change::AddUser(new)).await;
    }

    /// Adds [`ADMIN`] and enables authentication.
    pub async fn enable_auth(&self) {
        let admin =
            AddUser { user: ADMIN.into(), roles: vec!["root".into()], ..AddUser::default() };
        self.change_auth(Change::AddUser(admin)).await;
        self.change_auth(Change::Enable(true)).await;
    }

    /// Rotates the CA as an operator would: trust both CAs, reissue all certificates, then drop the
    /// old CA. Each step waits until it has taken effect on every running node.
    ///
    /// # Errors
    /// Fails if a step times out or the cluster has no TLS.
    pub async fn rotate_ca(&mut self) -> Result<(), String> {
        let certificates = self.certificates.as_mut().ok_or("the cluster has no TLS")?;
        let end = SystemTime::now() + VALID;
        let old = certificates.authority().client(ADMIN, end)?;
        certificates.begin_authority();
        let (certificates, both) =
            (self.certificates(), self.admin().and_then(|it| it.authorities));
        let new = certificates.authority().client(ADMIN, end)?;
        certificates.trust_from(certificates.generation - 1);
        let of_new = TlsFiles { authorities: both.clone(), ..new.clone() };
        self.until_each("accepts clients of the new CA", &of_new, None).await?;
        certificates.renew_all();
        self.until_each("has a certificate of the new CA", &new, None).await?;
        certificates.trust_from(certificates.generation);
        let (of_old, refused) =
            (TlsFiles { authorities: both, ..old }, tonic::Code::Unauthenticated);
        self.until_each("refuses clients of the old CA", &of_old, Some(refused)).await
    }

    /// Waits until a request with these TLS files gets `code` from every running node. `None` means
    /// success.
    async fn until_each(
        &self,
        what: &str,
        tls: &TlsFiles,
        code: Option<tonic::Code>,
    ) -> Result<(), String> {
        for id in self.ids().into_iter().filter(|id| self.is_running(*id)) {
            let seen = try_until(TIMEOUT, || async {
                let mut node = ClusterClient::new(Self::channel_to(&self.endpoint(id), Some(tls)));
                let answer = node.get_info(GetInfoRequest::default()).await;
                (answer.err().map(|status| status.code()) == code).then_some(())
            });
            seen.await.ok_or_else(|| format!("n{id} never {what}"))?;
        }
        Ok(())
    }
}
