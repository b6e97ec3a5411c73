//! Server-side encryption.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use object_store::aws::AmazonS3Builder;
use quorate_tls::text;

use crate::error::{Error, Result};
use crate::file::read_bytes;

const KEY_BYTES: usize = 32;
const KEY_FLAG: &str = "--s3-sse-key-file";

/// How an S3-compatible store encrypts new objects.
#[derive(Clone, Debug, Default)]
pub enum S3Encryption {
    /// As the bucket is configured.
    #[default]
    Bucket,
    /// With a key that the store or its key management service has.
    Managed {
        /// `AES256`, `aws:kms` or `aws:kms:dsse`.
        algorithm: String,
        /// The KMS key, or `None` for the account's default.
        kms_key: Option<String>,
    },
    /// With the key in this file, which every read and write sends (SSE-C).
    Customer(PathBuf),
}

impl S3Encryption {
    pub(super) fn configure(
        &self,
        builder: AmazonS3Builder,
        is_plain_http: bool,
    ) -> Result<AmazonS3Builder> {
        match self {
            Self::Bucket => Ok(builder),
            Self::Managed { algorithm, kms_key } => {
                let builder = match kms_key {
                    Some(_) if algorithm == "AES256" => {
                        Err("needs --s3-sse aws:kms or aws:kms:dsse")
                    }
                    Some(key) if key.is_empty() || !key.chars().all(|c| c.is_ascii_graphic()) => {
                        Err("must be the id, alias or ARN of a key")
                    }
                    Some(key) => Ok(builder.with_sse_kms_encryption(key)),
                    None => Ok(builder),
                };
                let builder =
                    builder.map_err(|it| Error::invalid(format!("--s3-sse-kms-key {it}")))?;
                // The type of this key is not exported.
                let key = "aws_server_side_encryption".parse().expect("a key of object_store");
                Ok(builder.with_config(key, algorithm))
            }
            Self::Customer(_) if is_plain_http => Err(Error::invalid(format!(
                "{KEY_FLAG} needs an https:// endpoint, because requests contain the key"
            ))),
            Self::Customer(file) => {
                Ok(builder.with_ssec_encryption(BASE64_STANDARD.encode(read_key(file)?)))
            }
        }
    }
}

fn read_key(file: &Path) -> Result<Vec<u8>> {
    let bytes = read_bytes(KEY_FLAG, file)?;
    let decoded = text::decode(&bytes).ok().and_then(|it| BASE64_STANDARD.decode(it.trim()).ok());
    decoded.into_iter().chain([bytes]).find(|key| key.len() == KEY_BYTES).ok_or_else(|| {
        let file = file.display();
        Error::invalid(format!("{KEY_FLAG} {file} must hold {KEY_BYTES} bytes, raw or in base64"))
    })
}
