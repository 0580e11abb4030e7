//! The files of the page. They are part of the program, so that every build has them and a build needs no other tool.

/// Lists files below `page/` with their types.
macro_rules! files {
    ($($path:literal: $kind:literal,)+) => {
        &[$((concat!("/", $path), $kind, include_bytes!(concat!("page/", $path)))),+]
    };
}

/// Path below `/console`, type, and content.
const FILES: &[(&str, &str, &[u8])] = files! {
    "index.html": "text/html; charset=utf-8",
    "console.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "main.js": "text/javascript; charset=utf-8",
    "net.js": "text/javascript; charset=utf-8",
    "parts.js": "text/javascript; charset=utf-8",
    "overview.js": "text/javascript; charset=utf-8",
    "health.js": "text/javascript; charset=utf-8",
    "heat.js": "text/javascript; charset=utf-8",
    "reads.js": "text/javascript; charset=utf-8",
    "data.js": "text/javascript; charset=utf-8",
    "nodes.js": "text/javascript; charset=utf-8",
    "stores.js": "text/javascript; charset=utf-8",
    "pages.js": "text/javascript; charset=utf-8",
    "folder.js": "text/javascript; charset=utf-8",
    "decisions.js": "text/javascript; charset=utf-8",
    "figures.js": "text/javascript; charset=utf-8",
    "chart.js": "text/javascript; charset=utf-8",
    "elements.js": "text/javascript; charset=utf-8",
    "html.js": "text/javascript; charset=utf-8",
    "view.js": "text/javascript; charset=utf-8",
};

/// The type and the content of a file of the page.
pub(super) fn find(path: &str) -> Option<(&'static str, &'static [u8])> {
    let path = if path == "/" { "/index.html" } else { path };
    FILES.iter().find(|(known, ..)| *known == path).map(|(_, kind, content)| (*kind, *content))
}
