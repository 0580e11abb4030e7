//! Lets `cargo test -p LAYER` reuse the build of `cargo test`. This crate has no code.
//!
//! Cargo gives a library the features that the selected packages ask for. One layer asks for fewer than the whole
//! program, so cargo would compile tokio and all crates above it again. Therefore each layer has this crate as a
//! dev-dependency, and this crate asks for the missing features. Programs that use the client never get it.
//!
//! `tests/tidy/features.rs` names each feature that is missing. Add it to `Cargo.toml`, or add the library that asks for
//! it; `cargo tree --edges features --invert LIBRARY` shows which one does.
