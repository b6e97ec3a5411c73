//! Opens a location.

use std::ffi::OsStr;
use std::sync::Arc;
use std::{env, fmt};

use crate::directory::Directory;
use crate::error::Result;
use crate::location::Location;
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
        let store: Arc<dyn Store> = match Location::parse(location.as_ref())? {
            Location::Directory(path) => Arc::new(Directory(path.into())),
            Location::S3(path) => {
                let env = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
                Arc::new(Bucket::open(path, options, &env)?)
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
