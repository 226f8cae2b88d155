//! Exports of a directory as plain objects.

use std::path::Path;

use anyhow::Result;
use curve_e2e::length::is_long;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::s3_gate;
use curve_e2e::s3_server::{KEYS, S3Server};

const ADDRESS: &str = "127.0.0.1:19330";
const GATE: &str = "127.0.0.1:19331";

/// `exported FILTER ARGS…` runs an export and checks its counts.
const FUNCTIONS: &str = r#"
    OUT="--bucket out --endpoint $ENDPOINT --prefix run"
    exported() { holds "$1" fs export data /v/run $OUT "${@:2}"; }
"#;

const EXPORT: &str = r#"
    put out/run/foreign kept
    mkdir -p a/v; $CURVE fs quota data /v --size 1Gi; mkdir -p a/v/run/{d,many}; cd a/v/run
    head -c 9M /dev/urandom >d/big; truncate -s 9M sparse; echo end >>sparse; touch empty $'\xff'
    echo odd >'a +%&<é?# '; ln -s d/big link; for n in $(seq 300); do echo $n >many/$n; done; cd -
    refused 'the directory is missing' $CURVE fs export data $OUT
    refused 'NoSuchBucket' $CURVE fs export data /v/run --bucket typo --endpoint $ENDPOINT
    refused '/v/typo' $CURVE fs export data /v/typo $OUT
    exported '.files == 304 and .uploaded_files == 304 and .skipped == 2'
    for file in d/big sparse empty many/7; do s3 out/run/$file | cmp - a/v/run/$file; done
    test $(s3 'out/run/a%20%2B%25%26%3C%C3%A9%3F%23%20') = odd
    exported '.uploaded_files == 0'; holds '.snapshots | length == 0' fs snapshot list data

    # An object that someone else has replaced or deleted is written again.
    echo x >a/v/run/many/1; put out/run/many/2 x; s3 out/run/many/3 -X DELETE; rm a/v/run/many/4
    exported '.uploaded_files == 3 and .deleted == 0'; test $(s3 out/run/many/2) = 2
    exported '.uploaded_files == 0 and .deleted == 1 and .foreign == 1' --delete
    refused 404 s3 out/run/many/4; test $(s3 out/run/foreign) = kept
    # The wrong directory deletes nothing.
    mkdir a/v/other; holds '.deleted == 0' fs export data /v/other $OUT --delete

    $CURVE fs snapshot create data@named /v; echo later >a/v/run/many/5
    holds '.uploaded_files == 0' fs export data@named /run $OUT
    $CURVE fs import data /back $OUT; cmp a/{v/run,back}/sparse
    s3 out/run/d/big -X DELETE
    refused '1 files cannot be read' $CURVE fs export data /back/d --bucket out --endpoint $ENDPOINT --prefix again
    test -z "$(s3 'out?uploads=' | grep '<UploadId>')"
    refused 'choose another prefix' $CURVE fs export data /v/run $OUT
"#;

/// The first export is killed once the server has some parts.
const RESUME: &str = r#"
    mkdir a/v/large; head -c 17M /dev/urandom >a/v/large/file
    LARGE="data /v/large --bucket out --endpoint $PROXY --prefix large"
    echo partNumber=3 >hold; $CURVE fs export $LARGE & export=$!
    has_parts() {
        id=$(s3 'out?uploads=' | grep -oP '(?<=<UploadId>)[^<]+')
        s3 "out/large/file?uploadId=$id" | grep -q '<Part>'
    }
    soon has_parts; kill -9 $export; refused 404 s3 out/large/file; rm hold
    holds '.uploaded_files == 1 and .uploaded_bytes < .bytes' fs export $LARGE
    s3 out/large/file | cmp - a/v/large/file; test -z "$(s3 'out?uploads=' | grep '<UploadId>')"
    holds '.snapshots | all(.name | startswith("export-") | not)' fs snapshot list data
    test -z "$(ls a/.curve-exports)"
"#;

/// Runs first, while the file system has no policy, and so no other background jobs.
const ABANDON: &str = r#"
    has_snapshot() { holds '.snapshots | length > 0' fs snapshot list data; }
    mkdir a/first; touch a/first/file; echo PUT >hold
    $CURVE fs export data /first --bucket out --endpoint $PROXY --prefix abandoned & export=$!
    soon has_snapshot; kill -9 $export; soon holds '.snapshots == []' fs snapshot list data
"#;

fn export(name: &str, start: fn(&Path, &str, [&str; 2]) -> Result<S3Server>) -> Result<()> {
    let directory = Directory::create(name)?;
    let server = start(&directory.path, ADDRESS, KEYS)?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let mount = Mount::new(&playground, "data", directory.path.join("a"))?;
    s3_gate::start(GATE, &server.address, directory.path.join("hold"))?;
    let prelude = format!("{}PROXY=http://{GATE}{FUNCTIONS}", server.shell());
    directory.bash(&[&prelude, "soon s3 out -X PUT"].concat())?;
    for script in is_long().then_some(ABANDON).into_iter().chain([EXPORT, RESUME]) {
        directory.bash(&[&prelude, script].concat())?;
    }
    mount.unmount()?;
    playground.stop()
}

#[test]
fn an_export_writes_what_changed_and_resumes_after_a_kill() -> Result<()> {
    export("exports", S3Server::start)
}

#[test]
#[ignore = "long: installs MinIO"]
fn an_export_works_with_minio() -> Result<()> {
    export("exports-minio", S3Server::start_minio)
}
