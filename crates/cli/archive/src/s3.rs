//! A location in an S3-compatible store.

mod credentials;
mod encryption;
mod failure;
mod options;
mod profile;
mod responses;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode};
use quorate_proto::escape;
use quorate_util::backoff::Backoff;
use tokio::time::{Instant, sleep};

use self::credentials::Credentials;
pub use self::encryption::S3Encryption;
use self::failure::{ENDPOINT_ADVICE, Failure};
pub use self::options::S3Options;
use self::options::{Connection, is_label};
use self::profile::Env;
use crate::error::{Error, Result};
use crate::name::{Name, is_chain};
use crate::store::{Entry, Listing, Request, Store, too_large};

/// How long a request is retried.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// The same before any request has succeeded, when a wrong endpoint is the likelier cause.
const FIRST_CONTACT_MAX: Duration = Duration::from_secs(10);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// Leaves room for the chain and object in a key of 1,024 bytes.
const PREFIX_BYTES_MAX: usize = 900;

pub(crate) struct Bucket {
    pub client: AmazonS3,
    prefix: Path,
    url: String,
    endpoint: Option<String>,
    credentials: Option<Arc<Credentials>>,
    has_responded: AtomicBool,
}

impl Bucket {
    /// Opens `BUCKET/PREFIX` without sending a request.
    pub fn open(location: &str, options: &S3Options, env: Env<'_>) -> Result<Self> {
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let prefix = Path::parse(prefix).ok().filter(|_| prefix.len() <= PREFIX_BYTES_MAX);
        let Some(prefix) = prefix.filter(|_| is_label(bucket)) else {
            return Err(Error::Invalid(format!(
                "an S3 location is s3://BUCKET/PREFIX, with at most {PREFIX_BYTES_MAX} bytes of \
                 prefix and no credentials, `//` or `..`; give the host with --s3-endpoint"
            )));
        };
        let Connection { client, credentials, endpoint } = options.connect(bucket, env)?;
        let url = escape::controls(format!("s3://{}", location.trim_end_matches('/')));
        Ok(Self {
            client,
            prefix,
            url,
            endpoint,
            credentials,
            has_responded: AtomicBool::new(false),
        })
    }

    fn key(&self, chain: &str, name: Name) -> Path {
        self.prefix.clone().join(chain).join(name.to_string())
    }

    /// Repeats a request during an outage. The client's own retries would give up on a conditional
    /// write whose connection broke, and would persist after an invalid certificate.
    fn retry<'a, T: Send, F: Future<Output = object_store::Result<T>> + Send>(
        &'a self,
        verb: &'a str,
        path: String,
        request: impl Fn() -> F + Send + 'a,
    ) -> Request<'a, T> {
        Box::pin(async move {
            let (mut backoff, mut first_failure) = (BACKOFF, None);
            loop {
                let failure = match request().await {
                    Ok(response) => {
                        self.has_responded.store(true, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Err(error) => Failure::new(&error),
                };
                let has_responded = self.has_responded.load(Ordering::Relaxed);
                let limit = if has_responded { OUTAGE_MAX } else { FIRST_CONTACT_MAX };
                let outage = first_failure.get_or_insert_with(Instant::now).elapsed();
                let can_renew = self.credentials.as_ref().is_none_or(|it| it.are_renewable());
                let transient =
                    failure.transient || has_responded && can_renew && failure.is_of_credentials();
                if !transient || outage >= limit {
                    let cause = self
                        .credentials
                        .iter()
                        .fold(failure.cause.clone(), |text, it| it.redact(text));
                    let mut message = format!("cannot {verb} {self}/{path}: {cause:.500}");
                    if transient {
                        message += &format!(" (retried for {} s)", outage.as_secs());
                    }
                    return Err(failure.to_error(&escape::controls(message), can_renew));
                }
                sleep(backoff.next_delay().mul_f64(rand::random_range(0.5..1.0))).await;
            }
        })
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Store for Bucket {
    fn endpoint(&self) -> Option<&str> {
        self.endpoint.as_deref()
    }

    fn check_visible<'a>(&'a self, chain: &'a str) -> Request<'a, ()> {
        Box::pin(async move {
            if self.chains().await?.iter().any(|listed| listed == chain)
                && self.list(chain).await?.contains_key(&Name::Head)
            {
                return Ok(());
            }
            Err(Error::Invalid(format!(
                "{self} does not list what was written to it, so no restore would find this \
                 backup{ENDPOINT_ADVICE}"
            )))
        })
    }

    fn chains(&self) -> Request<'_, Vec<String>> {
        self.retry("list", String::new(), move || async move {
            let listed = self.client.list_with_delimiter(Some(&self.prefix)).await?;
            let names = listed.common_prefixes.iter().filter_map(Path::filename);
            Ok(names.filter(|name| is_chain(name)).map(String::from).collect())
        })
    }

    fn list<'a>(&'a self, chain: &'a str) -> Request<'a, Listing> {
        self.retry("list", chain.to_owned(), move || async move {
            let prefix = self.prefix.clone().join(chain);
            let mut listing = Listing::new();
            for object in self.client.list_with_delimiter(Some(&prefix)).await?.objects {
                if let Some(name) = object.location.filename().and_then(Name::parse)
                    && object.location == self.key(chain, name)
                {
                    let modified = object.last_modified.into();
                    listing.insert(name, Entry { size: object.size, modified });
                }
            }
            Ok(listing)
        })
    }

    fn get<'a>(&'a self, chain: &'a str, name: Name, limit: u64) -> Request<'a, Option<Bytes>> {
        let request = self.retry("read", name.path(chain), move || async move {
            let object = match self.client.get(&self.key(chain, name)).await {
                Err(error) if Failure::new(&error).is_missing_object() => return Ok(None),
                other => other?,
            };
            if object.meta.size > limit {
                return Ok(Some(Err(too_large(&name.path(chain), object.meta.size, limit))));
            }
            Ok(Some(Ok(object.bytes().await?)))
        });
        Box::pin(async { request.await?.transpose() })
    }

    fn put<'a>(&'a self, chain: &'a str, name: Name, bytes: Bytes) -> Request<'a, ()> {
        self.retry("write", name.path(chain), move || {
            let payload = bytes.clone().into();
            async move { self.client.put(&self.key(chain, name), payload).await.map(drop) }
        })
    }

    fn create<'a>(&'a self, chain: &'a str, name: Name, bytes: Bytes) -> Request<'a, bool> {
        self.retry("write", name.path(chain), move || {
            let (key, payload) = (self.key(chain, name), bytes.clone().into());
            async move {
                match self.client.put_opts(&key, payload, PutMode::Create.into()).await {
                    Err(error) if Failure::new(&error).is_existing_object() => Ok(false),
                    other => other.map(|_| true),
                }
            }
        })
    }

    fn delete<'a>(&'a self, chain: &'a str, names: Vec<Name>) -> Request<'a, ()> {
        self.retry("delete from", chain.to_owned(), move || {
            let keys: Vec<_> = names.iter().map(|name| Ok(self.key(chain, *name))).collect();
            self.client.delete_stream(stream::iter(keys).boxed()).map_ok(drop).try_collect()
        })
    }
}
