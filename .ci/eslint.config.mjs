// Scripts run in browsers, or in Node.js. Tests have code for both in one file.
import js from '@eslint/js';
import globals from 'globals';

export default [js.configs.recommended, { languageOptions: { globals: { ...globals.browser, ...globals.node } } }];
