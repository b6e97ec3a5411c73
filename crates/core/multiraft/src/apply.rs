//! The apply side of the engine: applies committed entries and checkpoints the resulting state.

pub(crate) mod checkpointer;
pub(crate) mod map_cell;
pub(crate) mod pool;
