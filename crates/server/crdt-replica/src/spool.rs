//! A queue of pages that overflows into a temporary file, so that a slow reader delays no writer.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, stream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::spawn_blocking;

const PAGES_IN_MEMORY: usize = 2;
const PAGES_MAX: usize = 1 << 16;

enum Page {
    InMemory { bytes: Bytes, _permit: OwnedSemaphorePermit },
    OnDisk { file: Arc<File>, offset: u64, size: usize },
}

impl Page {
    async fn read(self) -> io::Result<Bytes> {
        match self {
            Self::InMemory { bytes, .. } => Ok(bytes),
            Self::OnDisk { file, offset, size } => {
                let mut bytes = vec![0; size];
                let read = move || file.read_exact_at(&mut bytes, offset).map(|()| bytes.into());
                spawn_blocking(read).await?
            }
        }
    }
}

/// The writing end of the queue.
pub(crate) struct Spool {
    directory: PathBuf,
    /// It has no name, so a crash leaves nothing behind.
    file: Option<Arc<File>>,
    memory: Arc<Semaphore>,
    pages: mpsc::Sender<Page>,
}

impl Spool {
    /// Creates a queue. The stream ends once the spool is dropped.
    pub fn new(directory: PathBuf) -> (Self, impl Stream<Item = io::Result<Bytes>>) {
        let (pages, receiver) = mpsc::channel::<Page>(PAGES_MAX);
        let stream = stream::unfold(receiver, |mut receiver| async move {
            Some((receiver.recv().await?.read().await, receiver))
        });
        let memory = Arc::new(Semaphore::new(PAGES_IN_MEMORY));
        (Self { directory, file: None, memory, pages }, stream)
    }

    /// Appends a page. It blocks on the disk, and on the reader if there is no room.
    ///
    /// # Errors
    /// The file cannot be written, or the reader is gone.
    pub fn push(&mut self, bytes: Bytes, may_use_disk: bool) -> io::Result<()> {
        let page = match self.memory.clone().try_acquire_owned() {
            Ok(permit) => Page::InMemory { bytes, _permit: permit },
            Err(_) if may_use_disk => self.write(&bytes)?,
            Err(_) => {
                // A reader that is dropped releases the permits of its pages.
                let permit = Handle::current().block_on(self.memory.clone().acquire_owned());
                Page::InMemory { bytes, _permit: permit.map_err(io::Error::other)? }
            }
        };
        self.pages.blocking_send(page).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<Page> {
        let mut file = match self.file.clone() {
            Some(file) => file,
            None => self.file.insert(Arc::new(tempfile::tempfile_in(&self.directory)?)).clone(),
        };
        let offset = file.stream_position()?;
        file.write_all(bytes)?;
        Ok(Page::OnDisk { file, offset, size: bytes.len() })
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, TryStreamExt};

    use super::*;

    fn pages() -> Vec<Bytes> {
        (0..10).map(|size| vec![size; size.into()].into()).collect()
    }

    #[tokio::test]
    async fn unread_pages_overflow_into_a_file_without_a_name() {
        let directory = tempfile::tempdir().unwrap();
        let (mut spool, stream) = Spool::new(directory.path().to_owned());
        let write = move || {
            pages().into_iter().for_each(|page| spool.push(page, true).unwrap());
            spool
        };
        let spool = spawn_blocking(write).await.unwrap();
        assert_eq!(spool.file.as_ref().unwrap().metadata().unwrap().len(), (2..10).sum::<u64>());
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        drop(spool);
        assert_eq!(stream.try_collect::<Vec<_>>().await.unwrap(), pages());
    }

    #[tokio::test]
    async fn without_a_disk_the_writer_waits_until_the_reader_is_gone() {
        let directory = tempfile::tempdir().unwrap();
        let (mut spool, stream) = Spool::new(directory.path().join("missing"));
        let write = move || pages().into_iter().try_for_each(|page| spool.push(page, false));
        let writer = spawn_blocking(write);
        assert_eq!(stream.take(5).try_collect::<Vec<_>>().await.unwrap(), pages()[..5]);
        assert_eq!(writer.await.unwrap().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
