//! Authentication, authorization, quotas and audit logging for client requests.
//!
//! [`Authorizer::admit`] checks each request, on the node that received it from the client. It
//! resolves the [`Caller`]'s certificate, token or JWT to a [`Principal`], and checks the method's
//! access rule, the principal's quota and its permissions on the keys. The returned [`AuthPermit`]
//! writes the audit line when the request completes. Methods without a rule are rejected.
//!
//! | module | purpose |
//! |---|---|
//! | `request`, `guard`, `pending` | a request, its checks, and the lease on the auth state |
//! | `rules`, `needs`, `require` | the permissions that methods and requests require |
//! | `rights` | sets of permissions over key ranges |
//! | `policy` | the auth state, indexed for lookups |
//! | [`change`], `capacity` | edits to that state, and its size limits |
//! | [`separate`] | a role's grants as the etcd API gave them |
//! | [`export`] | moving users and roles to another cluster |
//! | `token`, `renewal`, `jwt`, `password`, `attempts` | credentials, and login throttling |
//! | `quota` | per-principal limits |
//! | [`audit`] | the hash-chained audit log |
//!
//! This crate never contacts other nodes; the caller supplies the auth state.

mod attempts;
pub mod audit;
mod capacity;
pub mod change;
pub mod export;
mod guard;
mod jwt;
mod metrics;
mod needs;
mod password;
mod pending;
mod policy;
mod quota;
mod renewal;
mod request;
mod require;
mod rights;
mod rules;
pub mod separate;
#[cfg(test)]
mod tests;
mod token;

pub use guard::{AuthPermit, Authorizer, AuthorizerConfig, FIELD_CREDENTIALS, FIELD_TOKEN};
pub use jwt::{JwtSettings, JwtValidator};
pub use metrics::AuthMetrics;
pub use needs::{
    KeyspaceUse, RequiredPermission, RequiredPermissions, program_permissions, scan_range,
};
pub use password::is_same_password;
pub use policy::Principal;
pub use request::{AuthRequest, Caller};
pub use rules::{Access, AccessRule, AuditVerb, RULES};

/// The key under which the meta group stores the auth state.
pub const AUTH_KEY: &str = "auth";
