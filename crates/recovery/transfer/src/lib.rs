//! Copies keys and their changes out of one keyspace and into another.
