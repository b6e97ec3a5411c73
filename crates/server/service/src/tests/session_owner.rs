//! A session belongs to the principal that opened it.

use quorate_auth::Caller;
use quorate_proto::v1::{AuthMode, AuthState, CancelRequest, User};
use quorate_tls::{CertIdentity, TlsStatus};

use super::*;

fn request_of<T>(user: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let standing = TlsStatus::Verified(CertIdentity::User(user.into()));
    request.extensions_mut().insert(Arc::new(Caller { tls_status: standing, ..Caller::default() }));
    request
}

fn enable_auth(node: &Node) {
    let users = ["ada", "bob"].map(|name| User {
        name: name.into(),
        roles: vec!["root".into()],
        tag: format!("{name:16}").into(),
        ..User::default()
    });
    let guard = node.kv.middleware().guard();
    guard.install_state(AuthState {
        users: users.into(),
        mode: AuthMode::Enabled.into(),
        ..Default::default()
    });
    guard.renew_lease(std::time::Instant::now() + Duration::from_secs(3_600));
}

#[test]
fn another_user_cannot_use_a_session_before_its_first_write() {
    run(|node| async move {
        let open = async || {
            let opened = node.kv.open_session(request_of("ada", Default::default())).await;
            opened.expect("a session").into_inner().session_id
        };
        let put = async |user, id: &Bytes| {
            let session = Some(WriteSession { id: id.clone(), sequence: 1, ..Default::default() });
            let put = PutRequest { key: "k".into(), session, ..Default::default() };
            node.kv.put(request_of(user, put)).await
        };
        let unowned = open().await;
        enable_auth(&node);
        let id = open().await;

        let cancel = CancelRequest {
            key: "k".into(),
            session_id: id.clone(),
            sequence: 1,
            ..Default::default()
        };
        for status in [
            put("bob", &id).await.expect_err("the put is refused"),
            node.kv.cancel(request_of("bob", cancel)).await.expect_err("the cancel is refused"),
        ] {
            let (failure, _) = Failure::from_details(status.details()).expect("a failure");
            assert_eq!(failure.reason(), Reason::SessionForeign);
            assert_eq!(failure.outcome(), Outcome::AttemptNotApplied);
        }
        assert!(!put("ada", &id).await.expect("the owner writes").into_inner().replayed);
        put("ada", &unowned).await.expect("an id without an owner, as older nodes issue, is valid");
        node.stop();
    });
}
