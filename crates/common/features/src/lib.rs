//! Has no code. Its manifest enables the features that only one of `kvnode` and `kvctl` needs.
//!
//! `cargo install` resolves features for each package. Where they differed, it would compile a
//! crate and all its dependents twice. `tests/install.sh` names any crate that is missing here.
