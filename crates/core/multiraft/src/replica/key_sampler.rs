//! Samples the keys that requests access, so that a busy shard can be split where its load is.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

const SAMPLE_KEYS: usize = 128;

/// A reservoir sample of keys. It is off until the first [`take`](Self::take), so only shards that
/// are candidates for a split pay for it.
#[derive(Debug, Default)]
pub struct KeySampler {
    /// The number of the next access in this sample, counting from 1; 0 = off.
    next: AtomicUsize,
    keys: Mutex<Vec<Vec<u8>>>,
}

impl KeySampler {
    /// Records an access to `key`.
    #[inline]
    pub fn record(&self, key: &[u8]) {
        if self.next.load(Ordering::Relaxed) != 0 {
            self.sample(key);
        }
    }

    #[cold]
    fn sample(&self, key: &[u8]) {
        let slot = rand::random_range(0..self.next.fetch_add(1, Ordering::Relaxed).max(1));
        if slot < SAMPLE_KEYS {
            let mut keys = self.keys.lock();
            match keys.len() {
                SAMPLE_KEYS => key.clone_into(&mut keys[slot]),
                _ => keys.push(key.to_vec()),
            }
        }
    }

    /// Returns the sample and starts the next one. Returns `None` until it has enough keys.
    pub fn take(&self) -> Option<Vec<Vec<u8>>> {
        let mut keys = self.keys.lock();
        self.next.fetch_max(1, Ordering::Relaxed);
        (keys.len() == SAMPLE_KEYS).then(|| {
            self.next.store(1, Ordering::Relaxed);
            std::mem::take(&mut *keys)
        })
    }
}
