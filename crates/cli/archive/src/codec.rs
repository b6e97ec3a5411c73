//! Compresses and encrypts data objects. Checksums cover the result, so they need no key.

use std::io::{Read, Write};

use age::Decryptor;
use bytes::Bytes;

use crate::error::{Error, Result};
use crate::keys::{Identities, Recipients};

/// How new backups are stored, and which existing ones can be read.
#[derive(Default)]
pub struct Codec {
    /// Compress new backups.
    pub compress: bool,
    /// Encrypt new backups to these keys, if there are any.
    pub recipients: Recipients,
    /// Decrypt with these keys.
    pub identities: Identities,
}

impl Codec {
    pub(crate) fn encrypts(&self) -> bool {
        !self.recipients.is_empty()
    }

    /// Turns rows into a data object.
    pub(crate) fn encode(&self, mut bytes: Vec<u8>) -> Result<Vec<u8>> {
        if self.compress {
            bytes = zstd::bulk::compress(&bytes, zstd::DEFAULT_COMPRESSION_LEVEL)
                .map_err(|error| Error::Store(format!("cannot compress: {error}")))?;
        }
        if self.encrypts() { self.encrypt(&bytes) } else { Ok(bytes) }
    }

    pub(crate) fn encrypt(&self, bytes: &[u8]) -> Result<Vec<u8>> {
        let writer = self.recipients.encryptor()?.wrap_output(Vec::new());
        writer
            .and_then(|mut writer| writer.write_all(bytes).and_then(|()| writer.finish()))
            .map_err(|error| Error::Store(format!("cannot encrypt: {error}")))
    }

    pub(crate) fn decrypt(&self, path: &str, bytes: &[u8]) -> Result<Bytes> {
        let mut plain = Vec::with_capacity(bytes.len());
        let reader =
            Decryptor::new_buffered(bytes).and_then(|it| it.decrypt(self.identities.iter()));
        match reader.is_ok_and(|mut reader| reader.read_to_end(&mut plain).is_ok()) {
            true => Ok(plain.into()),
            false => Err(Error::damaged(path, "cannot be decrypted with the key of its chain")),
        }
    }
}

/// Decompresses in one step, which allocates at most `limit` bytes whatever the input claims.
pub(crate) fn decompress(path: &str, bytes: &[u8], limit: u64) -> Result<Bytes> {
    zstd::bulk::decompress(bytes, limit as usize).map(Bytes::from).map_err(|error| {
        Error::damaged(path, format!("does not decompress to at most {limit} bytes: {error}"))
    })
}
