//! Users and roles through the Auth service, logins, and the renewal of tokens.

use futures::future::{join_all, try_join_all};
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::permission::Type;
use quorate_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthenticateRequest, LockRequest, Permission,
    WatchCreateRequest,
};
use quorate_proto::method::Method;
use quorate_proto::v1::change_auth_request::Change;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, until_async};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{
    KEYSPACE, Watch, assert_fails, bytes, call, connect, get, prepare, put, start_prepared,
};
use crate::cluster::membership::kvctl;
use crate::security::{anonymous, bearing};

const PASSWORD: &str = "correct horse";

fn permission(kind: Type) -> AuthRoleGrantPermissionRequest {
    let perm = Permission { perm_type: kind.into(), key: bytes("a/"), range_end: bytes("a0") };
    AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(perm) }
}

fn role(role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: "ada".into(), role: role.into() }
}

/// Returns a cluster with the user `ada`, and a connection without credentials.
async fn start(arguments: &[&str]) -> Result<(Cluster, Channel), Status> {
    let mut cluster = prepare(1, arguments);
    cluster.secure();
    let cluster = start_prepared(cluster).await;
    cluster.enable_auth().await;
    let (mut root, password) = (AuthClient::new(connect(&cluster, 1)), PASSWORD.into());
    root.user_add(AuthUserAddRequest { name: "ada".into(), password, ..Default::default() })
        .await?;
    root.role_add(AuthRoleAddRequest { name: "app".into() }).await?;
    root.role_grant_permission(permission(Type::Readwrite)).await?;
    root.user_grant_role(role("app")).await?;
    let node = Cluster::channel_to(&cluster.etcd_endpoint(KEYSPACE, 1), Some(&anonymous(&cluster)));
    Ok((cluster, node))
}

async fn login(node: &Channel, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest { name: "ada".into(), password: password.into() };
    Ok(AuthClient::new(node.clone()).authenticate(request).await?.into_inner().token)
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_have_etcds_meaning_or_fail() {
    let (cluster, _) = start(&[]).await.unwrap();
    let mut root = AuthClient::new(connect(&cluster, 1));
    let tls = cluster.certificates().of_user("ada");
    let ada = KvClient::new(Cluster::channel_to(&cluster.etcd_endpoint(KEYSPACE, 1), Some(&tls)));
    let can_write = async |key: &str| ada.clone().put(put(key, "")).await.is_ok();
    let revocation = |key: &str, end: &str| AuthRoleRevokePermissionRequest {
        role: "app".into(),
        key: bytes(key),
        range_end: bytes(end),
    };
    let mut narrow = permission(Type::Write);
    narrow.perm = Some(Permission {
        perm_type: Type::Write.into(),
        key: bytes("a/b"),
        range_end: bytes("a/c"),
    });
    let refused = root.role_revoke_permission(revocation("a/b", "a/c")).await;
    assert_fails(refused, Code::FailedPrecondition, "permission is not granted to the role");
    root.role_grant_permission(narrow.clone()).await.unwrap();
    let listed = root.role_get(AuthRoleGetRequest { role: "app".into() }).await.unwrap();
    let given = [permission(Type::Readwrite), narrow.clone()].map(|it| it.perm.unwrap());
    assert_eq!(listed.into_inner().perm, given);
    root.role_revoke_permission(revocation("a/b", "a/c")).await.unwrap();
    assert!(can_write("a/b").await);
    root.role_grant_permission(narrow).await.unwrap();
    root.role_revoke_permission(revocation("a/", "a0")).await.unwrap();
    assert!(can_write("a/b").await && !can_write("a/a").await);

    // The results of these hold already.
    kvctl(&cluster, "user roles ada --add root", 0);
    root.role_add(AuthRoleAddRequest { name: "root".into() }).await.unwrap();
    root.user_grant_role(role("root")).await.unwrap();
    root.auth_enable(AuthEnableRequest {}).await.unwrap();
    let refused = root.auth_disable(AuthDisableRequest {}).await;
    assert_fails(refused, Code::Unimplemented, "`kvctl auth disable`");
    cluster.change_auth(Change::Enable(false)).await;
    root.auth_disable(AuthDisableRequest {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_permission_covers_only_its_keys_in_this_keyspace() {
    let (cluster, _) = start(&[]).await.unwrap();
    let (mut root, tls) =
        (AuthClient::new(connect(&cluster, 1)), cluster.certificates().of_user("ada"));
    assert_fails(
        root.user_grant_role(role("root")).await,
        Code::FailedPrecondition,
        "kvctl user roles ada --add root",
    );
    let ada = &Cluster::channel_to(&cluster.etcd_endpoint(KEYSPACE, 1), Some(&tls));
    let denied = |result: Result<(), _>| assert_fails(result, Code::PermissionDenied, "denied");
    let lock = |name| call(ada, Method::EtcdLock, LockRequest { name: bytes(name), lease: 0 });
    lock("a").await.unwrap();
    denied(lock("b").await);
    cluster.client_with(Some(&tls)).put("a/1", "").await.expect_err("another keyspace");
    for method in [
        Method::EtcdSnapshot,
        Method::EtcdHashKv,
        Method::EtcdMoveLeader,
        Method::EtcdUserList,
        Method::EtcdUserAdd,
        Method::EtcdRoleGet,
        Method::EtcdObserve,
    ] {
        denied(call(ada, method, ()).await);
    }
    let user =
        |name: &str| call(ada, Method::EtcdUserGet, AuthUserGetRequest { name: name.into() });
    user("ada").await.unwrap();
    denied(user("root").await);

    root.role_grant_permission(permission(Type::Read)).await.unwrap();
    denied(call(ada, Method::EtcdPut, put("a/1", "")).await);
    let watcher = WatchCreateRequest { key: bytes("a/1"), ..Default::default() };
    assert!(!Watch::open(ada, watcher).await.1.canceled);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn simultaneous_logins_all_succeed_but_guesses_are_throttled() {
    let (_cluster, node) = start(&[]).await.unwrap();
    try_join_all((0..30).map(|_| login(&node, PASSWORD))).await.unwrap();
    let guesses = join_all((0..200).map(|_| login(&node, "a wrong guess"))).await;
    let codes = guesses.into_iter().map(|it| it.unwrap_err().code());
    let tried = codes.filter(|code| *code != Code::ResourceExhausted).count();
    assert!((10..100).contains(&tried), "{tried}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_token_in_use_outlasts_its_lifetime_only_with_the_setting() {
    let outlasts = async |setting: &str| {
        let (cluster, node) = start(&["--login-ttl=6s", setting]).await.unwrap();
        let token = login(&node, PASSWORD).await.unwrap();
        let read =
            async || KvClient::new(node.clone()).range(bearing(Some(&token), get("a/1"))).await;
        let native = cluster.client_with(Some(&anonymous(&cluster)));
        native.set_bearer_token(&token).unwrap();
        until_async("the native API refuses the token", TIMEOUT, || async {
            let _ = read().await;
            let refusal = native.keyspace(KEYSPACE).get("a/1").await.err()?;
            refusal.to_string().contains("expired").then_some(())
        })
        .await;
        read().await.is_ok()
    };
    let both = tokio::join!(
        Box::pin(outlasts("--etcd-renew-tokens=true")),
        Box::pin(outlasts("--etcd-renew-tokens=false"))
    );
    assert_eq!(both, (true, false));
}
