//! The `meridian` binary: the server and the command line.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    // The kernel fills all 2 MiB of a huge page when any part is first used. The partly used blocks of the allocator would count in full.
    meridian_env::os::avoid_huge_pages();
    meridian::version::set_build(env!("MERIDIAN_VERSION"));
    meridian::cli::main(meridian::cli::include_manual!("."))
}
