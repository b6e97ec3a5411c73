//! Compiles the subset of etcd's API that `kvbench` uses, without `protoc`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["etcd/kv.proto", "etcd/watch.proto"], ["proto"])?;
    // Use the same codec for both stores, so that their clients cost the same.
    let builder = tonic_prost_build::configure().codec_path("quorate_client::api::Codec");
    builder.bytes(".").compile_fds(files)?;
    Ok(())
}
