// Command interop verifies and makes C2SP proof files with Go's own sumdb packages.
//
//	interop verify KEY FILE...   prints "ok" or the reason for rejection, one line per file
//	interop prove DIR            reads one leaf per line, writes DIR/INDEX for each, and prints the public key
package main

import (
	"bytes"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

const header = "c2sp.org/tlog-proof@v1"

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func verify(data string, key note.Verifier) error {
	head, signed, _ := strings.Cut(data, "\n\n")
	lines := strings.Split(head, "\n")
	if lines[0] != header {
		return errors.New("wrong header")
	}
	opened, err := note.Open([]byte(signed), note.VerifierList(key))
	if err != nil {
		return err
	}
	leaf := must(base64.StdEncoding.Strict().DecodeString(strings.TrimPrefix(lines[1], "extra ")))
	index := must(strconv.ParseInt(strings.TrimPrefix(lines[2], "index "), 10, 64))
	var path tlog.RecordProof
	for _, line := range lines[3:] {
		path = append(path, must(tlog.ParseHash(line)))
	}
	checkpoint := strings.Split(opened.Text, "\n")
	size := must(strconv.ParseInt(checkpoint[1], 10, 64))
	return tlog.CheckRecord(path, size, must(tlog.ParseHash(checkpoint[2])), index, tlog.RecordHash(leaf))
}

func prove(dir string, leaves [][]byte) string {
	var stored []tlog.Hash
	reader := tlog.HashReaderFunc(func(indexes []int64) (hashes []tlog.Hash, _ error) {
		for _, index := range indexes {
			hashes = append(hashes, stored[index])
		}
		return
	})
	for index, leaf := range leaves {
		stored = append(stored, must(tlog.StoredHashes(int64(index), leaf, reader))...)
	}
	private, public, err := note.GenerateKey(rand.Reader, "example.com/go")
	signer, size := must(note.NewSigner(must(private, err))), int64(len(leaves))
	text := fmt.Sprintf("example.com/go\n%d\n%s\n", size, must(tlog.TreeHash(size, reader)))
	signed := must(note.Sign(&note.Note{Text: text}, signer))
	for index, leaf := range leaves {
		file := fmt.Sprintf("%s\nextra %s\nindex %d\n", header, base64.StdEncoding.EncodeToString(leaf), index)
		for _, hash := range must(tlog.ProveRecord(size, int64(index), reader)) {
			file += hash.String() + "\n"
		}
		must(0, os.WriteFile(filepath.Join(dir, strconv.Itoa(index)), []byte(file+"\n"+string(signed)), 0o600))
	}
	return public
}

func main() {
	if os.Args[1] == "prove" {
		fmt.Println(prove(os.Args[2], bytes.Split(must(io.ReadAll(os.Stdin)), []byte("\n"))))
		return
	}
	key := must(note.NewVerifier(os.Args[2]))
	for _, name := range os.Args[3:] {
		if err := verify(string(must(os.ReadFile(name))), key); err != nil {
			fmt.Println(err)
		} else {
			fmt.Println("ok")
		}
	}
}
