//! Opens a location.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;
use std::{env, fmt};

use crate::directory::Directory;
use crate::error::{Error, Result};
use crate::name::is_chain;
use crate::s3::{Bucket, S3Options};
use crate::store::Store;

/// A location that holds backups. It displays as its path or URL.
#[derive(Clone)]
pub struct Archive {
    pub(crate) store: Arc<dyn Store>,
}

impl Archive {
    /// Opens a directory or `s3://BUCKET/PREFIX`, without accessing or creating it.
    ///
    /// # Errors
    /// The location or an option is invalid, or an S3 location has no credentials.
    pub fn open(location: impl AsRef<OsStr>, options: &S3Options) -> Result<Self> {
        let location = location.as_ref();
        let last = Path::new(location).file_name().and_then(OsStr::to_str);
        if let Some(chain) = last.filter(|name| is_chain(name)) {
            return Err(Error::Invalid(format!(
                "the location is a single chain; use its parent, and to restore or verify only \
                 this chain add --chain {chain}"
            )));
        }
        // One slash suffices, so that a mistyped URL does not become a directory.
        let url = location.to_str().and_then(|text| text.split_once(":/"));
        let url = url.filter(|(scheme, _)| scheme.chars().all(|c| c.is_ascii_alphanumeric()));
        let store: Arc<dyn Store> = match url {
            Some(("s3" | "S3", rest)) if rest.starts_with('/') => {
                let env = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
                Arc::new(Bucket::open(&rest[1..], options, &env)?)
            }
            None if !location.is_empty() => Arc::new(Directory(location.into())),
            _ => {
                let message = "a backup location is the path of a directory, or s3://BUCKET/PREFIX";
                return Err(Error::Invalid(message.into()));
            }
        };
        Ok(Self { store })
    }
}

impl fmt::Display for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Archive({self})")
    }
}
