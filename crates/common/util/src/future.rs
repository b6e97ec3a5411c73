//! Boxing of large futures.

use std::pin::Pin;

/// Like `Box::pin(create())`, but allocates first, which lets the compiler build the future in its
/// box. `Box::pin` copies all of it from the stack, although little is initialised before the first
/// poll.
#[inline(always)]
pub fn boxed<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), create()))
}
