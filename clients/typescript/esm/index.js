// Bundlers take this form by the condition `module`, for `import` and for `require`. Node.js takes CommonJS for both.
// So a program never has two copies of a class. CommonJS allows a default import, so this form has one, too.
export * from './dist/index.js';
export * as default from './dist/index.js';
