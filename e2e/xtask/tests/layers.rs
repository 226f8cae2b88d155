//! Keeps import cycles out of the crates whose `lib.rs` has a numbered list of layers: a top-level
//! module may use only those that the list names after it. Tests may use any.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const LAYERED_CRATES: &[&str] = &[
    "operator",
    "storage-engine/fs",
    "storage-engine/mds",
    "storage-engine/metaserver",
    "storage-engine/raft",
    "storage-engine/store",
];

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character| !is_in_name(character)).filter(|name| !name.is_empty())
}

/// The code of a file without its comments and its module of tests.
fn production_code(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.lines().flat_map(|line| [line.split("//").next().unwrap_or_default(), "\n"]).collect()
}

fn production_files(path: &Path) -> Vec<PathBuf> {
    if path.file_stem().is_some_and(|name| name == "tests" || name == "testing") {
        return Vec::new();
    }
    match fs::read_dir(path) {
        Ok(entries) => {
            entries.flatten().flat_map(|entry| production_files(&entry.path())).collect()
        }
        Err(_) if path.extension().is_some_and(|it| it == "rs") => vec![path.to_owned()],
        Err(_) => Vec::new(),
    }
}

/// The first name of a path, or of each path in a group such as `{a::B, c::{D, E}}`.
fn first_names(paths: &str) -> Vec<&str> {
    let Some(group) = paths.strip_prefix('{') else { return Vec::from_iter(names(paths).next()) };
    let mut found = Vec::from_iter(names(group).next());
    let mut depth = 0;
    for (at, character) in group.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 && !group[at + 1..].trim_start().starts_with('}') => {
                found.extend(names(&group[at..]).next());
            }
            _ => {}
        }
    }
    found
}

/// The module of each name that `lib.rs` declares or exports.
fn owners(code: &str) -> BTreeMap<&str, &str> {
    let mut owners = BTreeMap::new();
    for statement in code.split(';').filter(|it| !it.contains("#[cfg(test)]")) {
        let is_keyword = |name: &&str| matches!(*name, "mod" | "use");
        let rest = names(statement).skip_while(|name| !is_keyword(name)).skip(1);
        let mut path = rest.filter(|name| !matches!(*name, "crate" | "self"));
        let Some(module) = path.next() else { continue };
        owners.insert(module, module);
        for name in path {
            owners.entry(name).or_insert(module);
        }
    }
    owners
}

fn violations(source: &Path) -> Vec<String> {
    let lib = source.join("lib.rs");
    let header = fs::read_to_string(&lib).expect("read lib.rs");
    let list = header.lines().skip_while(|line| !line.starts_with("//! 1. "));
    let list = String::from_iter(list.take_while(|line| line.starts_with("//! ")));
    let order = Vec::from_iter(list.split('`').skip(1).step_by(2));
    let rank = |module: &str| order.iter().position(|listed| *listed == module);
    let code = production_code(&lib);
    let owners = owners(&code);
    let mut wrong = Vec::new();
    for file in production_files(source).into_iter().filter(|file| *file != lib) {
        let relative = file.strip_prefix(source).expect("below the source").with_extension("");
        let module = relative.iter().next().expect("a name").to_string_lossy();
        if !owners.contains_key(&*module) {
            // Only tests compile it.
            continue;
        }
        let Some(own) = rank(&module) else {
            wrong.push(format!("{}: `{module}` is not listed", lib.display()));
            continue;
        };
        let to_root = "super::".repeat(relative.iter().count());
        let code = production_code(&file).replace(&to_root, "crate::");
        for name in code.split("crate::").skip(1).flat_map(first_names) {
            if owners.get(name).and_then(|owner| rank(owner)).is_some_and(|used| used < own) {
                wrong.push(format!("{} uses `{name}` from a higher layer", file.display()));
            }
        }
    }
    wrong
}

#[test]
fn no_module_imports_a_higher_layer() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let sources = LAYERED_CRATES.iter().map(|name| root.join(name).join("src"));
    let wrong = Vec::from_iter(sources.flat_map(|source| violations(&source)));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_group_of_imports_yields_the_first_name_of_each() {
    assert_eq!(first_names("{a::B, c::{D, E}, F,\n};\nuse g;"), ["a", "c", "F"]);
    assert_eq!(first_names("a::b(c)"), ["a"]);
}
