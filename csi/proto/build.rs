//! Compiles our declaration of the CSI and kubelet registration contracts without protoc.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = [
        "csi/v1/identity.proto",
        "csi/v1/controller.proto",
        "csi/v1/node.proto",
        "pluginregistration/v1/registration.proto",
    ];
    let descriptors = protox::compile(files, ["proto"])?;
    // Default stubs let a driver omit the RPCs of capabilities that it does not advertise.
    tonic_prost_build::configure().generate_default_stubs(true).compile_fds(descriptors)?;
    Ok(())
}
