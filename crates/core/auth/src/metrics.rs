//! Metrics of authentication and the audit log.

use quorate_metrics::metrics;

metrics! {
    /// Metrics of authentication and of the audit log.
    pub struct AuthMetrics {
        /// Calls refused because their caller was not known.
        auth_unauthenticated: counter,
        /// Calls refused because their principal lacked a right.
        auth_denied: counter,
        /// Calls refused because their principal was at a limit.
        auth_limited: counter,
        /// Calls refused because the meta group had not confirmed this node's auth state in time.
        auth_unconfirmed: counter,
        /// Passwords that were wrong, or were not looked at after too many wrong ones.
        auth_wrong_passwords: counter,
        /// The revision of this node's auth state.
        auth_revision: gauge,
        /// Lines written to the audit log.
        audit_lines: counter,
        /// Calls that the audit log had no room for: left out or refused, as --audit-full says.
        audit_missed: counter,
    }
}
