// See index.js.
export * from './dist/testing.js';
export * as default from './dist/testing.js';
