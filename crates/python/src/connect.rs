//! Configuring and connecting a client.

use std::path::PathBuf;

use pyo3::prelude::*;
use quorate_client::{ClientConfig, TlsFiles};

use crate::arguments::{Ack, Level, Seconds, with};
use crate::call::{Call, Effect};
use crate::client::Client;
use crate::failure::Fault;
use crate::runtime::Runtime;

/// The CA, the certificate with its key, the revocation lists and the server name.
type Tls = (PathBuf, Option<(PathBuf, PathBuf)>, Option<PathBuf>, Option<String>);

#[pyfunction]
pub fn connect(
    endpoints: Vec<String>,
    keyspace: String,
    defaults: (Seconds, Level, Option<Ack>),
    locality: Vec<(String, String)>,
    tls: Option<Tls>,
    login: Option<(String, String)>,
    token: Option<String>,
) -> PyResult<Call> {
    let (runtime, (timeout, level, ack)) = (Runtime::start()?, defaults);
    Ok(runtime.own(()).call(Effect::Read, |_| async move {
        let config = ClientConfig::new(endpoints)?.keyspace(keyspace).locality(locality);
        let mut config = with!(config.timeout(timeout.0).level(level.0), ack: ack);
        if let Some((ca, identity, revoked, name)) = tls {
            let files = TlsFiles { identity, authorities: Some(ca), revoked };
            config = config.tls(files, name.as_deref())?;
        }
        if config.lack().is_some() {
            return Err(Fault::local("invalid", "BAD_REQUEST", "an https endpoint needs cacert"));
        }
        // The map may be for authenticated clients only, so credentials come first.
        let client = match (login, token) {
            (Some((user, password)), _) => {
                let client = quorate_client::Client::new(config);
                client.stay_logged_in(&user, &password).await?;
                client
            }
            (None, Some(token)) => {
                let client = quorate_client::Client::new(config);
                client.set_bearer_token(&token)?;
                client.who_am_i().await?;
                client
            }
            (None, None) => quorate_client::Client::connect(config).await?,
        };
        Ok(Client(runtime.own(client)))
    }))
}
