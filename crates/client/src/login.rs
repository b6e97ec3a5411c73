//! Renews a login in the background.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_proto::v1::LoginResponse;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result};
use crate::pool::Pool;

/// The minimum time between two logins, each of which makes a node hash the password.
const INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The task that renews a client's login, if there is one.
#[derive(Debug, Default)]
pub(crate) struct LoginRenewal(Mutex<Option<Renewer>>);

#[derive(Debug)]
struct Renewer {
    task: AbortOnDropHandle<()>,
    rejected: Arc<Notify>,
    /// Emptied on stop, so that a login in flight cannot replace newer credentials.
    pool: Arc<Mutex<Option<Arc<Pool>>>>,
}

impl LoginRenewal {
    /// Calls `log_in` halfway through each login. It returns `None` once the client is gone.
    pub fn start<F>(&self, first: &LoginResponse, pool: Arc<Pool>, log_in: F)
    where
        F: Fn() -> Option<BoxFuture<'static, Result<LoginResponse>>> + Send + 'static,
    {
        let (rejected, pool) = (Arc::new(Notify::new()), Arc::new(Mutex::new(Some(pool))));
        let (wake, target) = (Arc::clone(&rejected), Arc::clone(&pool));
        let install = move |login: LoginResponse| {
            target.lock().iter().try_for_each(|pool| pool.set_bearer_token(&login.token))?;
            Ok(half_life(&login))
        };
        let mut wait = half_life(first);
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL_MIN).await;
                let rest = wait.saturating_sub(INTERVAL_MIN);
                let _ = tokio::time::timeout(rest, wake.notified()).await;
                let Some(login) = log_in() else { return };
                wait = match login.await.and_then(&install) {
                    Ok(wait) => wait,
                    Err(Error::NotApplied(detail)) => detail.retry_after.unwrap_or_default(),
                    Err(error) => return tracing::warn!(%error, "login: cannot be renewed"),
                };
            }
        }));
        *self.0.lock() = Some(Renewer { task, rejected, pool });
    }

    pub fn stop(&self) {
        if let Some(renewer) = self.0.lock().take() {
            *renewer.pool.lock() = None;
        }
    }

    /// Reports that a node rejected the token. Returns whether a new one can be expected.
    pub fn report_rejection(&self) -> bool {
        let renewer = self.0.lock();
        let running = renewer.as_ref().filter(|renewer| !renewer.task.is_finished());
        running.inspect(|renewer| renewer.rejected.notify_waiters()).is_some()
    }
}

fn half_life(login: &LoginResponse) -> Duration {
    login.ttl.and_then(|ttl| ttl.try_into().ok()).unwrap_or(Duration::MAX) / 2
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use quorate_proto::v1::Reason;

    use super::*;
    use crate::attempt::AttemptError;
    use crate::config::ClientConfig;

    #[tokio::test(start_paused = true)]
    async fn a_login_is_renewed_until_the_password_is_rejected() {
        static LOGINS: AtomicU32 = AtomicU32::new(0);
        let ttl = Duration::from_secs(60).try_into().ok();
        let login = move || LoginResponse { ttl, ..Default::default() };
        let pool = Arc::new(Pool::new(&ClientConfig::new(["localhost:1"]).unwrap()));
        let renewal = LoginRenewal::default();
        renewal.start(&login(), pool, move || {
            let result = match LOGINS.fetch_add(1, Ordering::Relaxed) {
                0 => Err(AttemptError::local(Reason::NoLeader, "").into_error("")),
                1 | 2 => Ok(login()),
                _ => Err(AttemptError::local(Reason::Unauthenticated, "").into_error("")),
            };
            Some(Box::pin(async { result }))
        });
        let logins_after = async |seconds| {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            LOGINS.load(Ordering::Relaxed)
        };
        assert_eq!(logins_after(29).await, 0);
        assert_eq!(logins_after(3).await, 2, "a transient failure is retried");
        assert!(renewal.report_rejection());
        assert_eq!(logins_after(1).await, 3);
        assert_eq!(logins_after(600).await, 4);
        assert!(!renewal.report_rejection());
    }
}
