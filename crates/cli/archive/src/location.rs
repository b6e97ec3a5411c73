//! Interprets the text of a location.

use std::ffi::OsStr;
use std::path::Path;

use crate::error::{Error, Result};
use crate::name::is_chain;

const EXPECTED: &str = "a backup location is the path of a directory, or s3://BUCKET/PREFIX";

pub(crate) enum Location<'a> {
    Directory(&'a Path),
    /// `BUCKET/PREFIX`.
    S3(&'a str),
}

impl<'a> Location<'a> {
    pub fn parse(text: &'a OsStr) -> Result<Self> {
        let path = Path::new(text);
        if let Some(chain) = path.file_name().and_then(OsStr::to_str).filter(|it| is_chain(it)) {
            return Err(Error::Invalid(format!(
                "the location is a single chain; use its parent, and to restore or verify only \
                 this chain add --chain {chain}"
            )));
        }
        match (split_url(text), misleading_location(text)) {
            (Some(("s3" | "S3", rest)), _) if rest.starts_with('/') => Ok(Self::S3(&rest[1..])),
            // An existing directory may hold backups. The text may hold a password, so it is not
            // quoted.
            (_, Some(problem)) if !path.is_dir() => Err(Error::Invalid(format!(
                "{problem}; {EXPECTED}. For a local directory of that name, begin it with ./"
            ))),
            (None, _) if !text.is_empty() => Ok(Self::Directory(path)),
            _ => Err(Error::Invalid(EXPECTED.into())),
        }
    }
}

/// One slash suffices, so that a mistyped URL does not become a directory.
fn split_url(text: &OsStr) -> Option<(&str, &str)> {
    let url = text.to_str()?.split_once(":/");
    url.filter(|(scheme, _)| scheme.chars().all(|c| c.is_ascii_alphanumeric()))
}

/// Says why a relative path was probably not meant as one.
#[must_use]
pub fn misleading_location(location: &OsStr) -> Option<&'static str> {
    let text = location.to_string_lossy();
    let first = text.split('/').next().filter(|_| split_url(location).is_none())?;
    let has_host = first.split_once(':').is_some_and(|(before, after)| {
        let is_time_of_day = before.ends_with(|c: char| c.is_ascii_digit())
            && after.bytes().take_while(u8::is_ascii_digit).count() == 2;
        before.contains('@') || !is_time_of_day
    });
    if has_host || first.starts_with(r"\\") {
        return Some("the location seems to name another machine, whose directory must be mounted");
    }
    first.starts_with(['~', '$']).then_some("no shell has expanded the ~ or $ of the location")
}
