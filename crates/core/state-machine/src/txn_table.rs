//! A copy-on-write table with one value per transaction attempt.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The length of an attempt's id.
pub(crate) const TXN_ID_BYTES: usize = 16;

pub(crate) type TxnId = [u8; TXN_ID_BYTES];

/// A value and the bytes charged for it.
type Charged<T> = (Arc<T>, u64);

/// Values by attempt id. A clone is a snapshot that costs one reference count, and nothing if the
/// table is empty. The first change after a clone copies the pointers, but not the values.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnTable<T> {
    /// Never an empty map.
    values: Option<Arc<BTreeMap<TxnId, Charged<T>>>>,
    bytes: u64,
}

impl<T> Default for TxnTable<T> {
    fn default() -> Self {
        Self { values: None, bytes: 0 }
    }
}

impl<T> TxnTable<T> {
    /// Returns whether there are no attempts.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.values.is_none()
    }

    /// Returns the number of attempts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.values.as_ref().map_or(0, |values| values.len())
    }

    /// Returns the size of the rows, with the overhead of each.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the value of an attempt.
    #[must_use]
    pub fn get(&self, id: &[u8]) -> Option<&Arc<T>> {
        self.values.as_ref()?.get(id).map(|(value, _)| value)
    }

    /// Returns whether the table has an attempt.
    #[must_use]
    pub fn contains(&self, id: &[u8]) -> bool {
        self.get(id).is_some()
    }

    /// Returns the values in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<T>> {
        self.values.iter().flat_map(|values| values.values()).map(|(value, _)| value)
    }

    /// Returns whether both tables are empty, or one is an unchanged clone of the other.
    #[must_use]
    pub fn ptr_eq(&self, other: &Self) -> bool {
        self.values.as_ref().map(Arc::as_ptr) == other.values.as_ref().map(Arc::as_ptr)
    }

    /// Charges `bytes` to an attempt, and returns its value, which is created if it is absent.
    pub(crate) fn charge(&mut self, id: TxnId, bytes: u64, new: impl FnOnce() -> T) -> &mut Arc<T> {
        let values = Arc::make_mut(self.values.get_or_insert_default());
        let (value, charged) = values.entry(id).or_insert_with(|| (Arc::new(new()), 0));
        *charged += bytes;
        self.bytes += bytes;
        value
    }

    pub(crate) fn remove(&mut self, id: &[u8]) -> Option<Arc<T>> {
        let values = self.values.as_mut().filter(|values| values.contains_key(id))?;
        let (value, charged) = Arc::make_mut(values).remove(id)?;
        self.bytes -= charged;
        if values.is_empty() {
            self.values = None;
        }
        Some(value)
    }
}
