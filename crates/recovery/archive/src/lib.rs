//! Reads, writes, verifies and prunes backups in a directory or an S3 bucket.
