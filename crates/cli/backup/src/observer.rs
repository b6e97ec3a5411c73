//! Reports from a running backup or restore.

/// Receives progress and notices.
pub trait Observer {
    /// A copy of about `bytes` begins; `None` if its size is unknown.
    fn begin(&self, bytes: Option<u64>);

    /// More rows have been copied.
    fn advance(&self, rows: u64, bytes: u64);

    /// Something has happened that the user should know.
    fn notice(&self, message: &str);
}
