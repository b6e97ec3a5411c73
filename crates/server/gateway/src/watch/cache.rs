//! Converts an event to JSON once for all watches.
//!
//! An entry's key is the whole encoded event, so a watch finds only what it was authorized to
//! receive. No lock is held during a conversion, so no watch waits for another.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use bytes::Bytes;
use prost::DecodeError;

/// The cache is emptied at this size.
const BYTES_MAX: usize = 4 << 20;
/// A larger event would displace too many others.
const EVENT_BYTES_MAX: usize = BYTES_MAX / 16;
/// The memory of an entry, beyond its key and its text.
const OVERHEAD_BYTES: usize = 128;

/// The JSON of recent events.
#[derive(Default)]
pub(super) struct Cache(RwLock<Entries>);

#[derive(Default)]
struct Entries {
    texts: HashMap<Box<[u8]>, Arc<str>>,
    bytes: usize,
}

impl Cache {
    /// Returns the cache of this process, which is freed with the last watch.
    pub fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<Cache>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let cache = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&cache);
        cache
    }

    /// Returns the result of `convert`, which must depend only on the event.
    pub fn get_or_convert(
        self: &Arc<Self>,
        event: &Bytes,
        convert: impl FnOnce(Bytes) -> Result<String, DecodeError>,
    ) -> Result<Arc<str>, DecodeError> {
        if Arc::strong_count(self) == 1 || event.len() > EVENT_BYTES_MAX {
            return convert(event.clone()).map(Arc::from);
        }
        let key: &[u8] = event;
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner).texts.get(key).cloned();
        if let Some(text) = known {
            return Ok(text);
        }
        let text: Arc<str> = convert(event.clone())?.into();
        let bytes = OVERHEAD_BYTES + key.len() + text.len();
        let mut entries = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let old = (entries.bytes + bytes > BYTES_MAX).then(|| std::mem::take(&mut *entries));
        // A slice would keep the whole response in memory.
        if entries.texts.insert(key.into(), text.clone()).is_none() {
            entries.bytes += bytes;
        }
        // Freeing the old entries needs no lock.
        drop(entries);
        drop(old);
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the event had to be converted.
    fn converts(cache: &Arc<Cache>, event: &str) -> bool {
        let mut has_converted = false;
        let text = cache.get_or_convert(&Bytes::from(event.to_owned()), |_| {
            has_converted = true;
            Ok(event.to_uppercase())
        });
        assert_eq!(&*text.unwrap(), event.to_uppercase());
        has_converted
    }

    #[test]
    fn an_event_is_converted_once_for_several_watches() {
        let one = Arc::new(Cache::default());
        assert!(converts(&one, "a"));
        let other = one.clone();
        assert!(converts(&one, "a"), "a single watch keeps nothing");
        assert!(!converts(&other, "a"));
        assert!(converts(&other, "b"));
    }

    #[test]
    fn its_memory_is_limited() {
        let one = Arc::new(Cache::default());
        let (other, large) = (one.clone(), "a".repeat(EVENT_BYTES_MAX + 1));
        assert!(converts(&one, &large));
        assert!(converts(&other, &large));
        for n in 0..20 {
            let event = format!("{n}{}", &large[10..]);
            assert!(converts(&one, &event));
            assert!(!converts(&other, &event));
            let entries = one.0.read().unwrap();
            let sizes = entries.texts.iter().map(|(key, text)| key.len() + text.len());
            assert!(sizes.sum::<usize>() <= BYTES_MAX);
        }
    }
}
