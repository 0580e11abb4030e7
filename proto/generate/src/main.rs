//! Compiles `proto/` to the Rust code in `src/proto/generated/` and `src/etcd/generated/`.
//!
//! The generated code is committed, so that users build neither a protobuf compiler nor a code generator. `generated.sha256`
//! lists the fingerprints of all inputs and outputs; `tests/tidy` compares them, and fails if this program was not run.

use prost::Message as _;
use sha2::{Digest as _, Sha256};
use std::{error::Error, fmt::Write as _, fs, path::Path};

const FILES: [&str; 5] = [
    "meridian/v1/types.proto",
    "meridian/v1/kv.proto",
    "meridian/v1/topology.proto",
    "meridian/v1/admin.proto",
    "meridian/internal/v1/node.proto",
];

const ETCD: &str = "etcd/etcd.proto";

const GENERATED: [&str; 5] = [
    "proto/generated/meridian.v1.rs",
    "proto/generated/meridian.internal.v1.rs",
    "proto/generated/meridian_v1.bin",
    "etcd/generated/etcdserverpb.rs",
    "etcd/generated/etcd.bin",
];

fn main() -> Result<(), Box<dyn Error>> {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).parent().ok_or("no parent")?;
    let out = proto.join("../src/proto/generated");
    let descriptors = protox::compile(FILES, [proto])?;

    // Reflection shows only the public services.
    let mut public = descriptors.clone();
    public.file.retain(|file| !file.package().starts_with("meridian.internal"));
    fs::write(out.join("meridian_v1.bin"), public.encode_to_vec())?;

    // `btree_map`: equal messages have equal bytes, because the entries are in order.
    // Batches of the pipeline have types of our own, which do not decode each request: `src/proto/batch.rs`.
    tonic_prost_build::configure()
        .out_dir(&out)
        .bytes(".")
        .btree_map(".")
        .boxed(".meridian.v1.KeyedItem.delete_range")
        .extern_path(".meridian.v1.PipelineRequest", "crate::batch::Requests")
        .extern_path(".meridian.v1.PipelineReply", "crate::batch::Replies")
        .compile_fds(descriptors)?;
    without_kv_server(&out.join("meridian.v1.rs"))?;

    // Nodes answer these services without tonic, so only the messages are generated.
    let out = proto.join("../src/etcd/generated");
    let mut etcd = protox::compile([ETCD], [proto])?;
    etcd.file.iter_mut().for_each(|file| file.source_code_info = None);
    fs::write(out.join("etcd.bin"), etcd.encode_to_vec())?;
    tonic_prost_build::configure().out_dir(&out).bytes(".").build_client(false).build_server(false).compile_fds(etcd)?;

    let generated = GENERATED.map(|name| format!("../src/{name}"));
    let mut fingerprints = String::new();
    for path in FILES.iter().copied().chain([ETCD]).chain(generated.iter().map(String::as_str)) {
        let digest = Sha256::digest(fs::read(proto.join(path))?);
        let fingerprint: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(fingerprints, "{fingerprint}  {path}")?;
    }
    fs::write(proto.join("generated.sha256"), fingerprints)?;
    Ok(())
}

/// Nodes answer the service `Kv` without tonic, so only its name stays. The generator cannot leave out a single server.
fn without_kv_server(file: &Path) -> Result<(), Box<dyn Error>> {
    let code = fs::read_to_string(file)?;
    let (before, server) = code.split_once("pub mod kv_server {\n").ok_or("no server of Kv")?;
    let (_, after) = server.split_once("\n}\n").ok_or("the server of Kv has no end")?;
    let name = "    /// Name of the service.\n    pub const SERVICE_NAME: &str = \"meridian.v1.Kv\";";
    Ok(fs::write(file, format!("{before}pub mod kv_server {{\n{name}\n}}\n{after}"))?)
}
