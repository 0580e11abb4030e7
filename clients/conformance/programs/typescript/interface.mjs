// Prints the public interface of the built package in a folder: a line for each export, member, parameter and result.
// A new export, member, option or optional parameter changes no other line.
import { createRequire } from 'node:module';
import { resolve } from 'node:path';

const folder = process.argv[2];
const require = createRequire(resolve(folder, 'package.json'));
const ts = require('typescript');
const entries = Object.entries(require('./package.json').exports).map(([entry, to]) => [entry, to.default ?? to]);
const declarationsOf = (script) => resolve(folder, script.replace(/\.js$/, '.d.ts'));
const program = ts.createProgram(
  entries.map(([, script]) => declarationsOf(script)),
  {
    strict: true,
    module: ts.ModuleKind.NodeNext,
    lib: ['lib.es2023.d.ts', 'lib.esnext.disposable.d.ts'],
    types: ['node'],
    typeRoots: [resolve(folder, 'node_modules/@types')],
  },
);
const checker = program.getTypeChecker();
const lines = new Set();
const exported = new Map(entries.flatMap(exportsOf));

/** The symbols of an entry point, each with a name such as `Client` or `testing/TestCluster`. */
function exportsOf([entry, script]) {
  const module = checker.getSymbolAtLocation(program.getSourceFile(declarationsOf(script)));
  const original = (symbol) => (symbol.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol);
  return checker.getExportsOfModule(module).map((symbol) => [original(symbol), `${entry}/${symbol.name}`.slice(2)]);
}

function isInPackage(node) {
  return node?.getSourceFile().fileName.startsWith(resolve(folder, 'dist'));
}

function isOurs(symbol) {
  return symbol?.declarations?.some(isInPackage);
}

function isHidden(node) {
  const hasPrivateName = node.name !== undefined && ts.isPrivateIdentifier(node.name);
  return hasPrivateName || ts.getCombinedModifierFlags(node) & ts.ModifierFlags.Private;
}

/** Whether a type is listed by its members, because it has no name that programs can import. */
function isUnnamed(type) {
  if (exported.has(type.aliasSymbol) || exported.has(type.symbol) || type.isTypeParameter()) return false;
  return type.isIntersection() || isOurs(type.symbol);
}

/** Lists the type of a member, a parameter or a result. */
function addUse(path, type) {
  if (exported.has(type.aliasSymbol)) lines.add(`${path}: ${checker.typeToString(type)}`);
  else addAlternatives(path, type);
}

function addAlternatives(path, type) {
  const all = type.isUnion() ? type.types : [type];
  all.filter(isUnnamed).forEach((one) => addMembers(path, one));
  const named = all.filter((one) => !isUnnamed(one));
  const names = named.map((one) => checker.typeToString(one, undefined, ts.TypeFormatFlags.NoTruncation));
  if (names.length > 0) lines.add(`${path}: ${names.sort().join(' | ')}`);
}

function addSignature(path, signature) {
  // A class without a declared constructor has an internal one.
  if (!isInPackage(signature.declaration) || isHidden(signature.declaration)) return;
  const parameters = signature.declaration.parameters;
  const required = parameters.filter((one) => !one.questionToken && !one.dotDotDotToken);
  for (let count = required.length; count <= parameters.length; count++) lines.add(`${path} takes ${count}`);
  signature.parameters.forEach((symbol, at) => {
    addUse(`${path}(${parameters[at].dotDotDotToken ? '...' : ''}${at})`, checker.getTypeOfSymbol(symbol));
  });
  addUse(`${path}()`, signature.getReturnType());
}

function addMembers(path, type) {
  type.getCallSignatures().forEach((signature) => addSignature(path, signature));
  type.getConstructSignatures().forEach((signature) => addSignature(`${path}.new`, signature));
  for (const member of type.getProperties().filter(isOurs)) {
    if (member.declarations.some(isHidden)) continue;
    const mark = member.flags & ts.SymbolFlags.Optional ? '?' : '';
    addUse(`${path}.${checker.symbolToString(member)}${mark}`, checker.getTypeOfSymbol(member));
  }
}

for (const [symbol, name] of exported) {
  if (symbol.flags & ts.SymbolFlags.Value) {
    lines.add(`${name} is a value`);
    addMembers(symbol.flags & ts.SymbolFlags.Class ? `${name}.static` : name, checker.getTypeOfSymbol(symbol));
  }
  if (symbol.flags & ts.SymbolFlags.Type) {
    lines.add(`${name} is a type`);
    const type = checker.getDeclaredTypeOfSymbol(symbol);
    if (type.isUnion()) addAlternatives(name, type);
    else addMembers(name, type);
    const parents = type.isClass() ? checker.getBaseTypes(type) : [];
    parents.forEach((parent) => lines.add(`${name} extends ${checker.typeToString(parent)}`));
  }
}
console.log([...lines].sort().join('\n'));
