//! The SWIM failure detector.
