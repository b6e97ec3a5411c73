//! Put: stores a value.

use bytes::Bytes;

use super::{EvalContext, Mutation, NotANumber, Operation};

pub(super) struct Put<'a>(pub &'a Bytes);

impl Operation for Put<'_> {
    fn name(&self) -> &'static str {
        "put"
    }

    fn feature_level(&self) -> u32 {
        1
    }

    fn evaluate(&self, _: EvalContext<'_>) -> Result<Mutation, NotANumber> {
        Ok(Mutation::Put(self.0.clone()))
    }
}
