//! Compiles the control-plane protos with a pure-Rust protobuf compiler: no protoc needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = ["curve/mds.proto", "curve/claims.proto", "curve/agent.proto", "curve/fs.proto"];
    let descriptors = protox::compile(files, ["proto", "../wire/proto"])?;
    let mut builder = tonic_prost_build::configure().bytes(".");
    for name in ["EncryptionMode", "EncryptionReport", "ListedNode", "Nodes"] {
        builder = builder
            .extern_path(format!(".curve.v1.{name}"), format!("::curve_wire::proto::{name}"));
    }
    builder.compile_fds(descriptors)?;
    Ok(())
}
