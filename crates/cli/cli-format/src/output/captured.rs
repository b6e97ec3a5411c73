//! Captured output, for tests.

use std::io;
use std::sync::{Arc, Mutex};

use crate::output::Output;
use crate::output::format::Format;

/// What an [`Output`] has written.
#[derive(Clone, Default)]
pub struct Captured(Arc<Mutex<Vec<u8>>>);

impl Captured {
    pub fn bytes(&self) -> Vec<u8> {
        self.0.lock().expect("no writer panicked").clone()
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes()).into_owned()
    }
}

impl io::Write for Captured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("no writer panicked").write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output {
    /// An output that is not a terminal, and its captured bytes.
    pub fn captured(format: Option<Format>) -> (Output, Captured) {
        let captured = Captured::default();
        let writer = Box::new(captured.clone());
        (
            Output {
                writer,
                terminal: false,
                color: false,
                format,
                entries: None,
                widths: Vec::new(),
            },
            captured,
        )
    }
}
