//! Delete: removes a key, if it exists.

use super::{EvalContext, Mutation, NotANumber, Operation};

pub(super) struct Delete;

impl Operation for Delete {
    fn name(&self) -> &'static str {
        "delete"
    }

    fn feature_level(&self) -> u32 {
        1
    }

    fn evaluate(&self, _: EvalContext<'_>) -> Result<Mutation, NotANumber> {
        Ok(Mutation::Delete)
    }
}
