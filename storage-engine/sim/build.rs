//! Exports the clock and randomness functions that `src/os.rs` overrides, so that run-time symbol
//! lookups also find them instead of libc's.

fn main() {
    println!("cargo::rustc-link-arg-bins=-rdynamic");
}
