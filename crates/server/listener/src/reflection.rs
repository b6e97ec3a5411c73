//! gRPC server reflection, in both versions.

use prost::Message;
use prost_types::FileDescriptorSet;
use tonic_reflection::pb;
use tonic_reflection::server::{Builder, v1, v1alpha as alpha};

const VALID: &str = "the compiled descriptor sets are valid";

pub(crate) fn reflection_v1() -> v1::ServerReflectionServer<impl v1::ServerReflection> {
    builder().build_v1().expect(VALID)
}

pub(crate) fn reflection_v1alpha() -> alpha::ServerReflectionServer<impl alpha::ServerReflection> {
    builder().build_v1alpha().expect(VALID)
}

fn builder() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(quorate_proto::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_file_descriptor_set(error_details())
        // Each version describes the other one too.
        .include_reflection_service(false)
        .register_encoded_file_descriptor_set(pb::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(pb::v1alpha::FILE_DESCRIPTOR_SET)
}

/// The `google.rpc` types, which tools need to print the details of an error.
fn error_details() -> FileDescriptorSet {
    let mut set = FileDescriptorSet::decode(tonic_types::pb::FILE_DESCRIPTOR_SET).expect(VALID);
    // tonic omits the directory. A client that has these files would see each type defined twice.
    for file in set.file.iter_mut().filter(|file| !file.name().contains('/')) {
        file.name = Some(format!("google/rpc/{}", file.name()));
    }
    set
}
