package main

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"math/bits"
)

// The start of XXH3's default secret.
var secret, _ = hex.DecodeString("" +
	"b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f" +
	"cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c" +
	"3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8" +
	"a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364")

// keyHash returns the 64-bit XXH3 of a key's hash tag, if that has 1 to 128 bytes. Any XXH3
// library can replace all but the first statement, and lifts that limit.
func keyHash(key []byte) (h uint64, ok bool) {
	if _, rest, found := bytes.Cut(key, []byte("{")); found && bytes.IndexByte(rest, '}') > 0 {
		key = rest[:bytes.IndexByte(rest, '}')]
	}
	u64 := func(b []byte, at int) uint64 { return binary.LittleEndian.Uint64(b[at:]) }
	u32 := func(b []byte, at int) uint64 { return uint64(binary.LittleEndian.Uint32(b[at:])) }
	fold := func(a, b uint64) uint64 { high, low := bits.Mul64(a, b); return high ^ low }
	switch n := len(key); {
	case n == 0 || n > 128:
		return 0, false
	case n <= 3:
		h = uint64(key[0])<<16 | uint64(key[n/2])<<24 | uint64(key[n-1]) | uint64(n)<<8
		h ^= u32(secret, 0) ^ u32(secret, 4)
		h = (h ^ h>>33) * 0xc2b2ae3d27d4eb4f
		h = (h ^ h>>29) * 0x165667b19e3779f9
		return h ^ h>>32, true
	case n <= 8:
		h = (u32(key, n-4) | u32(key, 0)<<32) ^ u64(secret, 8) ^ u64(secret, 16)
		h = (h ^ bits.RotateLeft64(h, 49) ^ bits.RotateLeft64(h, 24)) * 0x9fb21c651e98df25
		h = (h ^ (h>>35 + uint64(n))) * 0x9fb21c651e98df25
		return h ^ h>>28, true
	case n <= 16:
		low := u64(key, 0) ^ u64(secret, 24) ^ u64(secret, 32)
		high := u64(key, n-8) ^ u64(secret, 40) ^ u64(secret, 48)
		h = uint64(n) + bits.ReverseBytes64(low) + high + fold(low, high)
	default:
		mix := func(at, s int) uint64 { return fold(u64(key, at)^u64(secret, s), u64(key, at+8)^u64(secret, s+8)) }
		h = uint64(n) * 0x9e3779b185ebca87
		for i := 0; 32*i < n; i++ {
			h += mix(16*i, 32*i) + mix(n-16*(i+1), 32*i+16)
		}
	}
	h = (h ^ h>>37) * 0x165667919e3779f9
	return h ^ h>>32, true
}
