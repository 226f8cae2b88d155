//! Compiles the control-plane protos with a pure-Rust protobuf compiler: no protoc needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = ["curve/mds.proto", "curve/claims.proto", "curve/agent.proto", "curve/fs.proto"];
    let descriptors = protox::compile(files, ["proto"])?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    Ok(())
}
