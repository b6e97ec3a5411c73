//! Get: reads a key atomically with the rest of a write.

use super::{EvalContext, Mutation, NotANumber, Operation, ReadValue};

pub(super) struct Get;

impl Operation for Get {
    fn name(&self) -> &'static str {
        "get"
    }

    fn is_read(&self) -> bool {
        true
    }

    fn may_write(&self) -> bool {
        false
    }

    fn feature_level(&self) -> u32 {
        1
    }

    fn evaluate(&self, context: EvalContext<'_>) -> Result<Mutation, NotANumber> {
        if let Some(value) = context.read {
            context.result.read = ReadValue::Value(value);
        }
        Ok(Mutation::None)
    }
}
