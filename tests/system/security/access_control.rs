//! Every method of every service rejects unauthenticated and unauthorized callers.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::stream;
use prost::Message;
use prost_types::FileDescriptorSet;
use quorate_auth::{Access, AccessRule, RULES};
use quorate_client::TlsFiles;
use quorate_client::api::change_auth_request::Change;
use quorate_client::api::{AddUser, ChangeToken, Reason};
use quorate_tests::cluster::{ADMIN, TIMEOUT};
use quorate_tests::raw::{RawCodec, failure, key_in};
use quorate_tests::{Cluster, ClusterOptions, until_async};
use quorate_tls::issue::CertificateAuthority;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use super::{
    HOUR, SHARDS, anonymous, assert_has, bearing, client_of, owns, start, start_with, token,
};

/// The paths of all methods: those that a node describes, and those of the compiled descriptors.
async fn paths(cluster: &Cluster) -> BTreeSet<String> {
    let ask = async |request| {
        let request =
            ServerReflectionRequest { host: String::new(), message_request: Some(request) };
        let mut client = ServerReflectionClient::new(cluster.channel(1));
        let answers = client.server_reflection_info(stream::iter([request])).await;
        let answer = answers.expect("reflection").into_inner().message().await.expect("an answer");
        answer.and_then(|answer| answer.message_response)
    };
    let mut set = FileDescriptorSet::decode(quorate_proto::FILE_DESCRIPTOR_SET_ALL).expect("a set");
    let Some(MessageResponse::ListServicesResponse(listed)) =
        ask(MessageRequest::ListServices(String::new())).await
    else {
        panic!("no services are listed");
    };
    for service in listed.service {
        let Some(MessageResponse::FileDescriptorResponse(found)) =
            ask(MessageRequest::FileContainingSymbol(service.name)).await
        else {
            panic!("a service is not described");
        };
        let files = found.file_descriptor_proto.iter();
        set.file.extend(files.map(|file| Message::decode(&file[..]).expect("a descriptor")));
    }
    let mut paths = BTreeSet::new();
    // The suite `etcd` checks the methods of the etcd listeners.
    for file in set.file.iter().filter(|file| !file.name().starts_with("etcd/")) {
        for service in &file.service {
            let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
            paths.extend(service.method.iter().map(|method| path(method.name())));
        }
    }
    paths
}

/// Calls a method with an empty request, until the headers of its answer.
async fn call(channel: &Channel, token: Option<&str>, path: &str) -> Result<(), Status> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("a connection");
    let request = bearing(token, stream::iter([Bytes::new()]));
    grpc.streaming(request, path.parse().expect("a path"), RawCodec).await.map(drop)
}

/// A caller, and words of its refusal.
type Stranger = (Option<TlsFiles>, Option<String>, &'static str);

/// Each method of each node's listener for clients refuses each of them for this reason.
async fn assert_refused(cluster: &Cluster, strangers: &[Stranger], reason: Reason) {
    for ((tls, token, words), id) in strangers.iter().flat_map(|it| [1, 2, 3].map(|id| (it, id))) {
        let channel = Cluster::channel_to(&cluster.endpoint(id), tls.as_ref());
        for AccessRule { path, access, .. } in RULES {
            let answer = call(&channel, token.as_deref(), path).await;
            let place = format!("{path} at node {id}, {words}: {answer:?}");
            let code = answer.as_ref().err().map(Status::code);
            match access {
                Access::Everyone => assert_eq!(code, None, "{place}"),
                Access::Nodes => assert_eq!(code, Some(Code::Unimplemented), "{place}"),
                // Its request has a wrong password, and soon too many have.
                Access::Password => assert_matches!(
                    code,
                    Some(Code::Unauthenticated | Code::ResourceExhausted),
                    "{place}"
                ),
                _ => {
                    assert_eq!(code, Some(reason.code()), "{place}");
                    let failure = failure(&answer.expect_err("it has a code"));
                    assert!(
                        failure.reason() == reason && failure.message.contains(words),
                        "{place}"
                    );
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_call_is_refused_to_who_may_not_make_it() {
    let (cluster, other) = tokio::join!(start(&[]), start_with(ClusterOptions::of(1, 1, &[])));
    let ruled: BTreeSet<String> = RULES.iter().map(|rule| rule.path.to_owned()).collect();
    assert_eq!(paths(&cluster).await, ruled, "each method has a rule, and each rule a method");
    let open: Vec<_> = RULES.iter().filter(|rule| rule.access == Access::Everyone).collect();
    assert!(open.iter().all(|rule| rule.path.starts_with("/grpc.health.")), "{open:?}");

    let (certificates, now) = (cluster.certificates(), SystemTime::now());
    let with = |issued: Result<TlsFiles, String>| {
        Some(TlsFiles { identity: issued.expect("a certificate").identity, ..anonymous(&cluster) })
    };
    let foreign = CertificateAuthority::create(&cluster.directory().join("foreign"), now + HOUR)
        .expect("made");
    let revoked = certificates.of_user("gone");
    certificates.revoke(revoked.clone());
    for id in cluster.ids() {
        until_async("the revocation is read", TIMEOUT, || async {
            let channel = Cluster::channel_to(&cluster.endpoint(id), Some(&revoked));
            call(&channel, None, "/quorate.v1.Cluster/GetInfo").await.err()
        })
        .await;
    }
    let mut strangers: Vec<Stranger> = vec![
        (None, None, "TLS"),
        (Some(anonymous(&cluster)), None, "certificate"),
        (with(foreign.client(ADMIN, now + HOUR)), None, "not signed by a trusted CA"),
        (with(certificates.authority().client(ADMIN, now - HOUR)), None, "has expired"),
        (Some(revoked), None, "is revoked"),
    ];
    let node = (Some(certificates.of_node(2)), None, "identifies node 2");
    assert_refused(
        &cluster,
        &[&strangers[..], std::slice::from_ref(&node)].concat(),
        Reason::Unauthenticated,
    )
    .await;

    cluster.add_user("idle", Vec::new()).await;
    cluster.add_user("ada", owns("a/")).await;
    cluster.enable_auth().await;
    let good = token(&cluster, ADMIN, "good", HOUR).await;
    for id in cluster.ids() {
        let with_token = |(tls, ..): &Stranger| (tls.clone(), Some(good.clone()), "");
        let clients = strangers.iter().map(with_token).chain([(cluster.admin(), None, "")]);
        for (tls, token, _) in clients {
            let channel = Cluster::channel_to(&cluster.peer_address(id), tls.as_ref());
            for AccessRule { path, .. } in RULES {
                let status = call(&channel, token.as_deref(), path).await.expect_err(path);
                assert_eq!(status.code(), Code::Unauthenticated, "{path}: {status:?}");
                assert_has(status.message(), "this listener is for nodes");
            }
        }
    }

    // The same user with the same password, in another cluster.
    let (user, password) = ("twin".to_owned(), "correct horse".to_owned());
    let twin =
        AddUser { user: user.clone(), password: password.clone(), roles: vec!["root".into()] };
    for cluster in [&cluster, &other] {
        cluster.change_auth(Change::AddUser(twin.clone())).await;
    }
    let login = other.client().login(&user, &password).await.expect("a login").token;
    let taken = token(&cluster, ADMIN, "taken", HOUR).await;
    let expired = token(&cluster, ADMIN, "expired", Duration::from_nanos(1)).await;
    let old = ChangeToken { user: ADMIN.into(), name: "taken".into(), ttl: None };
    cluster.change_auth(Change::RevokeToken(old)).await;
    let bearer = |token, words| (Some(anonymous(&cluster)), Some(token), words);
    strangers.extend([
        node,
        (None, Some(good.clone()), "TLS"),
        (Some(certificates.of_node(2)), Some(good), "identifies node 2"),
        (Some(certificates.of_user("eve")), None, "not a user here"),
        // A wrong token is not made good by a certificate.
        (cluster.admin(), Some("nonsense".into()), "not a Quorate token"),
        bearer(login, "to another cluster"),
        bearer(token(&other, "twin", "theirs", HOUR).await, "to another cluster"),
        bearer(taken, "is revoked"),
        bearer(expired, "has expired"),
    ]);
    assert_refused(&cluster, &strangers, Reason::Unauthenticated).await;
    let idle = [(Some(certificates.of_user("idle")), None, "idle lacks the permission")];
    assert_refused(&cluster, &idle, Reason::PermissionDenied).await;
}

/// A node that does not lead a shard passes its calls on, alone or in a stream.
#[tokio::test(flavor = "multi_thread")]
async fn a_user_has_its_keys_and_no_others_through_every_node() {
    let cluster = start(&[]).await;
    cluster.add_user("ada", owns("a/")).await;
    cluster.enable_auth().await;
    let ada = cluster.certificates().of_user("ada");
    for (shard, id) in (1..=2).flat_map(|shard| [1, 2, 3].map(|id| (shard, id))) {
        let [own, other, absent] = ["a/", "b/", "c/"].map(|name| key_in(shard, SHARDS, name));
        cluster.client().put(other.clone(), "secret").await.expect("a put");
        let channel = Cluster::channel_to(&cluster.endpoint(id), Some(&ada));
        let mut kv = quorate_proto::v1::kv_client::KvClient::new(channel);
        let mut put = async |key: &str| {
            let put =
                quorate_proto::v1::PutRequest { key: key.to_owned().into(), ..Default::default() };
            kv.put(put).await.map(drop).map_err(|status| failure(&status).message.replace(key, ""))
        };
        assert_eq!(put(&own).await, Ok(()));
        let refused =
            Err(r#"ada lacks the permission write on the key "" (kvctl grant)"#.to_owned());
        assert_eq!([put(&other).await, put(&absent).await], [refused.clone(), refused]);
        assert_eq!(cluster.client().get(other).await.expect("a get").value, "secret");
    }
    // Each operation of a stream is checked, by the rights of that moment.
    let client = client_of(&cluster, "ada");
    let reason = |error: quorate_client::Error| error.reason();
    client.put("a/1", "v").await.expect("its own key");
    assert_eq!(client.get("b/1").await.map_err(reason).err(), Some(Some(Reason::PermissionDenied)));
    assert!(client.scan().prefix("a/").rows().next().await.expect("its own").is_some());
    let all = client.scan().rows().next().await.map_err(reason);
    assert_eq!(all.err(), Some(Some(Reason::PermissionDenied)));
    cluster.change_auth(Change::RemoveUser("ada".into())).await;
    assert_eq!(client.get("a/1").await.map_err(reason).err(), Some(Some(Reason::Unauthenticated)));
}
