//! The `meridian` binary: the server and the command line.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    // Turns off transparent huge pages. The kernel fills a huge page with zeros when any part of it is first used.
    // openraft allocates 1.6 MiB per replica and uses little of it. Without huge pages an idle replica takes a tenth of
    // the memory, and writes are faster. A kernel without huge pages refuses the call, which does no harm.
    #[cfg(target_os = "linux")]
    let _refused = rustix::thread::disable_transparent_huge_pages(true);
    meridian::version::set_build(env!("MERIDIAN_VERSION"));
    meridian::cli::main()
}
