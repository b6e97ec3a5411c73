//! The input side of an event loop: its queue, its inputs, and the choice of thread to run it.

pub(crate) mod combiner;
pub(crate) mod inbox;
pub(crate) mod input;
