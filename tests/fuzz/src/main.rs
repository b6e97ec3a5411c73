//! The libFuzzer entry point, which runs the target named by `QUORATE_FUZZ`.
//!
//! Each crate's tests also run its targets through `replay.rs`, so a target imports what it needs
//! from its parent module.

#![no_main]
#![allow(unused, reason = "the crates whose files these are use the rest")]

use std::sync::LazyLock;

mod bodies {
    use {
        quorate_archive as archive, quorate_auth as auth, quorate_cli_format::records,
        quorate_config as config, quorate_gateway as gateway, quorate_service as service,
        quorate_storage as storage, quorate_transport as transport,
    };

    use crate::private::{convert, peer_auth};
    use crate::{steps, support, watch};

    #[path = "../../../../crates/server/listener/src/etcd/reader.rs"]
    mod reader;

    #[path = "archive.rs"]
    pub mod of_archive;
    #[path = "auth.rs"]
    pub mod of_auth;
    #[path = "config.rs"]
    pub mod of_config;
    #[path = "gateway.rs"]
    pub mod of_gateway;
    #[path = "http.rs"]
    pub mod of_http;
    #[path = "records.rs"]
    pub mod of_records;
    #[path = "service.rs"]
    pub mod of_service;
    #[path = "storage.rs"]
    pub mod of_storage;
    #[path = "transport.rs"]
    pub mod of_transport;
    #[path = "watch.rs"]
    pub mod of_watch;
}

// These private modules of `watch` refer to each other through the crate root.
#[path = "../../../crates/server/watch/src"]
mod watch {
    pub mod keys;
    pub mod merge;
    pub mod page;
    pub mod token;
}
use watch::{keys, merge, page, token};

#[path = "../../../crates/core/transport/src"]
mod private {
    pub mod convert;
    pub mod peer_auth;
}
#[path = "../../../crates/raft/tests/core/steps.rs"]
mod steps;
#[path = "../../../crates/raft/tests/core/support.rs"]
mod support;

static BODY: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    use bodies::*;
    match &std::env::var("QUORATE_FUZZ").unwrap_or_default()[..] {
        "backup" => of_archive::backup,
        "config" => of_config::config,
        "gateway" => of_gateway::gateway,
        "http" => of_http::http,
        "jwt" => of_auth::jwt,
        "link" => of_transport::link,
        "load_file" => of_records::load_file,
        "message" => of_transport::message,
        "page_token" => of_service::page_token,
        "request" => of_service::request,
        "resume_token" => of_watch::resume_token,
        "snapshot" => of_storage::snapshot,
        "step" => of_transport::step,
        "token" => of_auth::token,
        other => panic!("QUORATE_FUZZ is {other:?}; expected the name of a file in corpus/"),
    }
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| BODY(data));
