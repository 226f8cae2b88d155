//! Rules of the tree that the compiler does not check: dependencies between crates, file headers
//! and lengths, tests that bound real time, and references in the documentation. Cheap enough for every test run.

use std::fs;
use std::path::{Path, PathBuf};

/// Third-party crates that only the listed crates may depend on.
const BEHIND_A_BOUNDARY: &[(&str, &[&str])] = &[
    ("openraft", &["curve-raft"]),
    ("kube", &["curve-operator", "curve-csi", "curve-kubernetes", "curve"]),
];

/// Directories whose tests run in simulated time.
const SIMULATED_TESTS: &[&str] = &[
    "storage-engine/mds/src/run/tests",
    "storage-engine/mds/src/service/tests",
    "storage-engine/raft/src/tests",
    "storage-engine/sim",
    "storage-engine/testbed",
];

const PRODUCTION_LINES_MAX: usize = 1000;
/// Names that say nothing about what lives in the file.
const EMPTY_NAMES: &[&str] = &["utils", "util", "common", "helpers", "manager", "misc"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("checkout").to_path_buf()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

fn manifest(path: &Path) -> toml::Table {
    read(path).parse().unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

/// A row of the crate table in ARCHITECTURE.md.
struct Crate {
    name: String,
    dir: String,
    /// The workspace crates that it may depend on, by their full names.
    allowed: Vec<String>,
}

fn crate_table() -> Vec<Crate> {
    let text = read(&root().join("ARCHITECTURE.md"));
    let rows: Vec<Vec<&str>> = text
        .lines()
        .skip_while(|line| *line != "| Crate | Directory | Contents | May depend on |")
        .skip(2)
        .map_while(|line| line.strip_prefix('|')?.strip_suffix('|'))
        .map(|row| row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect())
        .collect();
    assert!(!rows.is_empty(), "ARCHITECTURE.md has no crate table");
    let full_name = |short: &str| {
        let mut names = rows.iter().map(|row| row[0]);
        let name = names.find(|name| name.trim_start_matches("curve-") == short);
        name.unwrap_or_else(|| panic!("{short:?} is not in the crate table")).to_owned()
    };
    let parse = |row: &Vec<&str>| {
        let [name, dir, _, allowed] = row[..] else { panic!("expected four cells: {row:?}") };
        let allowed = allowed.split_terminator(", ").map(full_name).collect();
        Crate { name: name.to_owned(), dir: dir.to_owned(), allowed }
    };
    rows.iter().map(parse).collect()
}

/// Names under the given tables of a Cargo.toml.
fn dependencies(manifest: &toml::Table, tables: &[&str]) -> Vec<String> {
    tables
        .iter()
        .filter_map(|table| manifest.get(*table)?.as_table())
        .flat_map(|table| table.keys().cloned())
        .collect()
}

#[test]
fn every_crate_imports_only_what_the_architecture_allows() {
    let crates = crate_table();
    let mut wrong = Vec::new();
    for Crate { name, dir, allowed } in &crates {
        let manifest = manifest(&root().join(dir).join("Cargo.toml"));
        assert_eq!(manifest["package"]["name"].as_str(), Some(name.as_str()), "{dir}");
        // Only shipped code is layered, so dev-dependencies are not checked.
        for dependency in dependencies(&manifest, &["dependencies", "build-dependencies"]) {
            let is_ours = crates.iter().any(|other| other.name == dependency);
            if is_ours && !allowed.contains(&dependency) {
                wrong.push(format!("{name} may not use {dependency}: see ARCHITECTURE.md"));
            }
            let boundary = BEHIND_A_BOUNDARY.iter().find(|(foreign, _)| *foreign == dependency);
            if boundary.is_some_and(|(_, users)| !users.contains(&name.as_str())) {
                wrong.push(format!("{name} may not use {dependency}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_workspace_member_is_in_the_import_table() {
    let workspace = manifest(&root().join("Cargo.toml"));
    let members = workspace["workspace"]["members"].as_array().expect("members");
    let crates = crate_table();
    for member in members {
        let dir = member.as_str().expect("a path");
        let is_listed = crates.iter().any(|listed| listed.dir == dir);
        assert!(is_listed, "{dir} is not in the crate table of ARCHITECTURE.md");
    }
}

/// The text of a Markdown file without its fenced code blocks.
fn prose(path: &Path) -> String {
    read(path).split("```").step_by(2).collect()
}

/// Whether a heading of the page has this anchor, as GitHub derives it.
fn has_anchor(page: &Path, anchor: &str) -> bool {
    prose(page).lines().filter(|line| line.starts_with('#')).any(|heading| {
        let mut title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.retain(|character| character.is_alphanumeric() || "-_".contains(character));
        title == anchor
    })
}

#[test]
fn cited_paths_and_relative_links_exist() {
    let root = root();
    let architecture = root.join("ARCHITECTURE.md");
    let mut missing = Vec::new();
    // Every code span with a slash is a path, which may omit `storage-engine/`.
    for path in prose(&architecture).split('`').skip(1).step_by(2) {
        let exists = |base: &str| root.join(base).join(path).exists();
        if path.contains('/') && !exists("") && !exists("storage-engine") {
            missing.push(format!("{}: {path}", architecture.display()));
        }
    }
    let mut pages = vec![architecture];
    let others = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"];
    pages.extend(others.map(|name| root.join(name)));
    find_files(&root.join("docs"), "md", &mut pages);
    for page in pages {
        let without_code_spans: String = prose(&page).split('`').step_by(2).collect();
        for link in without_code_spans.split("](").skip(1) {
            let link = link.split(')').next().unwrap_or_default();
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let exists = target.exists() && (anchor.is_empty() || has_anchor(&target, anchor));
            if !link.contains("://") && !exists {
                missing.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(missing.is_empty(), "not found:\n{}", missing.join("\n"));
}

/// The install test runs only the commands of `docs/install.md`.
#[test]
fn the_readme_installs_the_values_that_are_tested() {
    let values = |page: &str| -> Vec<String> {
        let text = fs::read_to_string(root().join(page)).expect("read");
        let (_, rest) = text.split_once("<<EOF\n").expect("a here-document");
        let (yaml, _) = rest.split_once("\nEOF\n").expect("its end");
        yaml.lines().filter(|line| !line.starts_with("imagePullSecrets")).map(From::from).collect()
    };
    assert_eq!(values("README.md"), values("docs/install.md"));
}

fn find_files(dir: &Path, extension: &str, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() {
            if name != "target" && !name.to_string_lossy().starts_with('.') {
                find_files(&path, extension, found);
            }
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(path);
        }
    }
}

fn all_rust_files() -> Vec<PathBuf> {
    let mut found = Vec::new();
    find_files(&root(), "rs", &mut found);
    assert!(found.len() > 20, "found only {} Rust files: looking in the wrong place", found.len());
    found
}

fn is_test(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "tests" || part.as_os_str() == "benches")
        || path.file_name().is_some_and(|name| name == "tests.rs")
}

#[test]
fn every_file_says_first_what_lives_in_it() {
    let silent: Vec<PathBuf> = all_rust_files()
        .into_iter()
        // `foo/tests.rs` holds the tests of `foo`: its place says it.
        .filter(|path| path.file_name().is_some_and(|name| name != "tests.rs"))
        .filter(|path| !fs::read_to_string(path).expect("read").starts_with("//!"))
        .collect();
    assert!(silent.is_empty(), "no //! at the top of {silent:#?}");
}

#[test]
fn production_files_stay_short() {
    let long: Vec<String> = all_rust_files()
        .into_iter()
        .filter(|path| !is_test(path))
        .filter_map(|path| {
            let lines = fs::read_to_string(&path).expect("read").lines().count();
            (lines > PRODUCTION_LINES_MAX).then(|| format!("{}: {lines}", path.display()))
        })
        .collect();
    assert!(long.is_empty(), "more than {PRODUCTION_LINES_MAX} lines:\n{}", long.join("\n"));
}

/// The assertions of a test file that limit an elapsed time, except by a deadline for hangs. A
/// function is exempt if its attributes or its comment say that it is long or has a paused clock.
fn bounds_on_time(text: &str) -> Vec<&str> {
    let mut is_exempt = false;
    let mut found = Vec::new();
    for line in text.lines() {
        is_exempt &= line != "}";
        is_exempt |= ["#[ignore", "`--long`", "start_paused"].iter().any(|it| line.contains(it));
        let is_assertion = line.contains("assert!(") || line.contains("ensure!(");
        let detects_hang = line.contains("HANG_TIMEOUT") || line.contains("wait::deadline()");
        if is_assertion && line.contains("elapsed() <") && !detects_hang && !is_exempt {
            found.push(line.trim());
        }
    }
    found
}

#[test]
fn no_default_test_bounds_real_time() {
    let bounded = "fn a() {\n    assert!(began.elapsed() < SECOND);\n}\n";
    assert_eq!(bounds_on_time(bounded).len(), 1);
    assert_eq!(bounds_on_time(&format!("#[ignore]\n{bounded}{bounded}")).len(), 1);

    let mut found = Vec::new();
    for path in all_rust_files().into_iter().filter(|path| is_test(path)) {
        let is_simulated = SIMULATED_TESTS.iter().any(|dir| path.starts_with(root().join(dir)));
        let text = read(&path);
        if !is_simulated && !text.contains("use curve_testbed") && !path.ends_with("tidy.rs") {
            found.extend(bounds_on_time(&text).iter().map(|line| format!("{path:?}: {line}")));
        }
    }
    assert!(found.is_empty(), "make these scenarios, or long tests:\n{}", found.join("\n"));
}

#[test]
fn no_file_has_a_name_that_says_nothing() {
    let empty: Vec<PathBuf> = all_rust_files()
        .into_iter()
        .filter(|path| {
            let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
            EMPTY_NAMES.contains(&stem)
        })
        .collect();
    assert!(empty.is_empty(), "{empty:?}");
}

#[test]
fn the_chart_runs_the_sidecars_that_are_pinned() {
    let root = root();
    let values = root.join("charts/curve/values.yaml");
    let values = fs::read_to_string(values).expect("the chart's values");
    let go_mod = fs::read_to_string(root.join("e2e/tools/sidecars/go.mod")).expect("go.mod");
    for (sidecar, module) in [
        ("csi-provisioner", "external-provisioner/v6"),
        ("csi-attacher", "external-attacher/v4"),
        ("csi-resizer", "external-resizer/v2"),
        ("csi-snapshotter", "external-snapshotter/v8"),
    ] {
        let line = format!("github.com/kubernetes-csi/{module} ");
        let (_, rest) = go_mod.split_once(&line).expect(module);
        let version = rest.split_whitespace().next().expect("a version");
        let wanted = format!("{sidecar}:{version}");
        assert!(values.contains(&wanted), "charts/curve/values.yaml should name {wanted}");
    }
}
