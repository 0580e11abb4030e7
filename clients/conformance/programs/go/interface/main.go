// Prints the public interface of the packages below a folder: a line for each name, field and signature.
// An addition to the packages changes no other line.
package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

type listing struct {
	// The file that is being read.
	file  *ast.File
	lines []string
}

func main() {
	var list listing
	if err := filepath.WalkDir(os.Args[1], list.visit); err != nil {
		log.Fatal(err)
	}
	slices.Sort(list.lines)
	fmt.Println(strings.Join(list.lines, "\n"))
}

func (l *listing) visit(path string, entry fs.DirEntry, err error) error {
	if err != nil {
		return err
	}
	if entry.IsDir() && entry.Name() == "internal" {
		return filepath.SkipDir
	}
	if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
		return nil
	}
	l.file, err = parser.ParseFile(token.NewFileSet(), path, nil, parser.ParseComments)
	if err != nil {
		return err
	}
	ast.FileExports(l.file)
	ast.Inspect(l.file, dropParameterNames)
	for _, declaration := range l.file.Decls {
		switch declaration := declaration.(type) {
		case *ast.FuncDecl:
			l.addFunction(declaration)
		case *ast.GenDecl:
			for _, spec := range declaration.Specs {
				switch spec := spec.(type) {
				case *ast.TypeSpec:
					l.addType(spec)
				case *ast.ValueSpec:
					l.addValues(declaration.Tok, spec)
				}
			}
		}
	}
	return nil
}

// dropParameterNames turns `(a, b int)` into `(int, int)`, because callers do not depend on the names.
func dropParameterNames(node ast.Node) bool {
	function, ok := node.(*ast.FuncType)
	if !ok {
		return true
	}
	for _, fields := range []*ast.FieldList{function.Params, function.Results} {
		if fields == nil {
			continue
		}
		var unnamed []*ast.Field
		for _, field := range fields.List {
			for range max(1, len(field.Names)) {
				unnamed = append(unnamed, &ast.Field{Type: field.Type})
			}
		}
		fields.List = unnamed
	}
	return true
}

func (l *listing) add(name string, words ...string) {
	l.lines = append(l.lines, l.file.Name.Name+"."+name+" "+strings.Join(words, " "))
}

func (l *listing) addFunction(function *ast.FuncDecl) {
	name := function.Name.Name
	if function.Recv != nil {
		receiver := types.ExprString(function.Recv.List[0].Type)
		// The methods of a generated message follow from its fields.
		if ast.IsGenerated(l.file) || !ast.IsExported(strings.TrimPrefix(receiver, "*")) {
			return
		}
		name = "(" + receiver + ")." + name
	}
	l.add(name, types.ExprString(function.Type))
}

func (l *listing) addType(spec *ast.TypeSpec) {
	name := spec.Name.Name
	switch definition := spec.Type.(type) {
	case *ast.StructType:
		l.add(name, "struct")
		l.addMembers(name, definition.Fields)
	case *ast.InterfaceType:
		l.add(name, "interface")
		l.addMembers(name, definition.Methods)
	case *ast.FuncType:
		// These are options. Only the package calls them, so their parameters may change.
		l.add(name, "type")
	default:
		l.add(name, "type", types.ExprString(definition))
	}
}

func (l *listing) addMembers(owner string, members *ast.FieldList) {
	for _, member := range members.List {
		if len(member.Names) == 0 {
			l.add(owner, "embeds", types.ExprString(member.Type))
		}
		for _, name := range member.Names {
			l.add(owner+"."+name.Name, types.ExprString(member.Type))
		}
	}
}

func (l *listing) addValues(keyword token.Token, spec *ast.ValueSpec) {
	words := []string{keyword.String()}
	if spec.Type != nil {
		words = append(words, types.ExprString(spec.Type))
	}
	for _, name := range spec.Names {
		l.add(name.Name, words...)
	}
}
