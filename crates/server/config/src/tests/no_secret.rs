//! Settings of a cluster without a secret.

use super::Start;
use crate::{Config, Key};

const LOOPBACK: (Key, &str) =
    (Key::InitialCluster, "1=127.0.0.1:7401,2=localhost:7402,3=[::1]:7403");
const INSECURE: (Key, &str) = (Key::Insecure, "true");

fn check(flags: &[(Key, &str)]) -> Result<Config, String> {
    let config = Start { flags, ..Start::default() }.resolve().unwrap().config;
    config.validate_without_data_dir().map(|()| config).map_err(|error| error.to_string())
}

#[test]
fn peers_share_the_client_port_by_default() {
    let config = check(&[LOOPBACK]).unwrap();
    assert!(config.omits_secret() && config.shares_listener());

    let forwarded = (Key::InitialCluster, "1=node1:17401,2=node2:17401");
    let config = check(&[forwarded, (Key::Listen, "0.0.0.0:7401"), INSECURE]).unwrap();
    assert!(config.shares_listener());
    assert_eq!(config.advertise_client.to_string(), "node1:17401");
}

#[test]
fn the_compose_settings_of_the_first_release_are_accepted() {
    let config = check(&[
        (Key::InitialCluster, "1=node1:7501,2=node2:7501,3=node3:7501"),
        (Key::Listen, "0.0.0.0:7401"),
        (Key::PeerListen, "0.0.0.0:7501"),
        (Key::MetricsListen, "0.0.0.0:7451"),
        (Key::AdvertiseClient, "127.0.0.1:7401"),
        INSECURE,
    ])
    .unwrap();
    assert!(config.omits_secret() && !config.shares_listener());
}

#[test]
fn a_single_node_has_a_secret_unless_it_shares_its_listener() {
    assert!(!check(&[]).unwrap().omits_secret());
    assert!(!check(&[(Key::PeerListen, "127.0.0.1:7501")]).unwrap().omits_secret());
    assert!(check(&[(Key::PeerListen, "127.0.0.1:7401")]).unwrap().omits_secret());
}

#[test]
fn any_address_beyond_loopback_requires_insecure() {
    for remote in [
        (Key::InitialCluster, "1=127.0.0.1:7401,2=192.0.2.2:7401"),
        (Key::InitialCluster, "1=127.0.0.1:7401,2=localhost.example:7401"),
        (Key::Listen, "0.0.0.0:7401"),
        (Key::PeerListen, "0.0.0.0:7501"),
        (Key::MetricsListen, "0.0.0.0:7451"),
        (Key::Advertise, "node1:7401"),
        (Key::AdvertiseClient, "node1:7401"),
    ] {
        let error = check(&[LOOPBACK, remote]).unwrap_err();
        assert!(error.contains("--insecure") && error.contains(remote.0.name()), "{error}");
        check(&[LOOPBACK, remote, INSECURE]).unwrap();
    }
}

#[test]
fn tls_and_authentication_require_a_secret_even_with_insecure() {
    for flags in [
        &[(Key::Cert, "c"), (Key::CertKey, "k"), (Key::PeerCa, "a")][..],
        &[(Key::PeerCert, "c"), (Key::PeerKey, "k"), (Key::PeerCa, "a")],
        &[(Key::JwksFile, "j"), (Key::JwtIssuer, "i")],
    ] {
        let error = check(&[&[LOOPBACK, INSECURE], flags].concat()).unwrap_err();
        let expected = format!("secret-file is not set, but {} is,", flags[0].0);
        assert!(error.starts_with(&expected), "{error}");
    }
}
