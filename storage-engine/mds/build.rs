//! Compiles the format of the MDS's log and state with a pure-Rust protobuf compiler.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=../api/proto");
    let descriptors = protox::compile(["log.proto"], ["proto", "../api/proto", "../wire/proto"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .boxed(".curve.mds.v0.CreateFileSystem.policy")
        .boxed(".curve.mds.v0.CreateFileSystem.key")
        .boxed(".curve.mds.v0.CreateVolume.key")
        .boxed(".curve.mds.v0.CreateVolume.then_move")
        .boxed(".curve.mds.v0.ChangePolicy.change")
        .boxed(".curve.mds.v0.ChangePolicy.source")
        .extern_path(".curve.v1", "::curve_api::proto")
        .compile_fds(descriptors)?;
    Ok(())
}
