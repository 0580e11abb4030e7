//! The `meridian` binary: the server and the command line.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    // Turns off transparent huge pages. The kernel fills all 2 MiB of one when any part is first used, so the partly
    // used blocks of the allocator would count in full. A kernel without huge pages refuses the call, which does no harm.
    #[cfg(target_os = "linux")]
    let _refused = rustix::thread::disable_transparent_huge_pages(true);
    meridian::version::set_build(env!("MERIDIAN_VERSION"));
    meridian::cli::main(meridian::cli::include_manual!("."))
}
