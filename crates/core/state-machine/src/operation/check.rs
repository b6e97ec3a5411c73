//! Check: adds a condition to a write without changing the key.

use super::{EvalContext, Mutation, NotANumber, Operation};

pub(super) struct Check;

impl Operation for Check {
    fn name(&self) -> &'static str {
        "check"
    }

    fn may_write(&self) -> bool {
        false
    }

    fn feature_level(&self) -> u32 {
        1
    }

    fn evaluate(&self, _: EvalContext<'_>) -> Result<Mutation, NotANumber> {
        Ok(Mutation::None)
    }
}
