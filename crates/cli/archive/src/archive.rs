//! Opens a location.

use std::ffi::OsStr;
use std::sync::Arc;
use std::{env, fmt};

use crate::codec::Codec;
use crate::directory::Directory;
use crate::error::{Error, Result};
use crate::location::Location;
use crate::s3::{Bucket, S3Encryption, S3Options};
use crate::store::Store;

/// A location that holds backups. It displays as its path or URL.
#[derive(Clone)]
pub struct Archive {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) codec: Arc<Codec>,
}

impl Archive {
    /// Opens a directory or `s3://BUCKET/PREFIX`, without accessing or creating it.
    ///
    /// # Errors
    /// The location or an option is invalid, or an S3 location has no credentials.
    pub fn open(location: impl AsRef<OsStr>, options: &S3Options) -> Result<Self> {
        let store: Arc<dyn Store> = match Location::parse(location.as_ref())? {
            Location::Directory(_) if !matches!(options.encryption, S3Encryption::Bucket) => {
                return Err(Error::invalid("the --s3-sse options cannot encrypt a directory"));
            }
            Location::Directory(path) => Arc::new(Directory(path.into())),
            Location::S3(path) => Arc::new(Bucket::open(path, options, &variable)?),
        };
        Ok(Self::new(store))
    }

    pub(crate) fn new(store: Arc<dyn Store>) -> Self {
        Self { store, codec: Arc::default() }
    }

    /// Sets the compression and the keys.
    #[must_use]
    pub fn with_codec(self, codec: Codec) -> Self {
        Self { codec: Arc::new(codec), ..self }
    }

    /// The configured URL of the S3 server, if there is one.
    #[must_use]
    pub fn endpoint(&self) -> Option<&str> {
        self.store.endpoint()
    }

    /// Like [`Archive::endpoint`], for a location whose credentials may be gone.
    ///
    /// # Errors
    /// The profile cannot be read.
    pub fn endpoint_of(location: &OsStr, options: &S3Options) -> Result<Option<String>> {
        match Location::parse(location) {
            Ok(Location::S3(_)) => options.find_endpoint(&variable),
            _ => Ok(None),
        }
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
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
