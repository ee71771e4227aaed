//! Generates the messages and services of etcd's API from the files in `proto`, without `protoc`.

use std::error::Error;
use std::path::PathBuf;

use prost::Message;

const FILES: [&str; 9] = [
    "auth.proto",
    "cluster.proto",
    "election.proto",
    "health.proto",
    "kv.proto",
    "lease.proto",
    "lock.proto",
    "maintenance.proto",
    "watch.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = protox::compile(FILES, ["proto"])?;
    let descriptors = files.encode_to_vec();
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let services = tonic_prost_build::configure().codec_path("crate::codec::Codec");
    services.out_dir(&out).compile_fds(files)?;
    // The JSON form of etcd's gateway: field names as in the .proto files, unknown fields ignored.
    pbjson_build::Builder::new()
        .register_descriptors(&descriptors)?
        .preserve_proto_field_names()
        .ignore_unknown_fields()
        .out_dir(&out)
        .build(&[".mvccpb", ".authpb", ".etcdserverpb", ".v3lockpb", ".v3electionpb"])?;
    Ok(())
}
