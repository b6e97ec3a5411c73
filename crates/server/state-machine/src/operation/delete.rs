//! Delete: removes a key, if it exists.

use super::{EvalContext, Mutation, NotANumber, Operation};

pub(super) struct Delete;

impl Operation for Delete {
    fn name(&self) -> &'static str {
        "delete"
    }

    fn evaluate(&self, _: EvalContext<'_>) -> Result<Mutation, NotANumber> {
        Ok(Mutation::Delete)
    }
}
