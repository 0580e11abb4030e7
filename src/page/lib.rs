//! The script that the web console and the report of a drill share. `tests/console` runs both in a browser.

/// A JavaScript module that makes elements from data, and prepares canvases and their axes.
pub const ELEMENTS_JS: &str = include_str!("elements.js");
