#!/bin/sh
# Prints the software bill of materials of kvnode and kvctl as CycloneDX JSON: each linked crate and
# procedural macro, with its version and licence. The image has it at /usr/share/quorate/sbom.json.
set -eu

packages="$(cargo tree --locked --package quorate-kvnode --package quorate-kvctl --edges normal \
    --prefix none --format '{l}|{p}')"
echo "$packages" | awk -F'|' '
    BEGIN { print "{\"bomFormat\": \"CycloneDX\", \"specVersion\": \"1.5\", \"version\": 1, \"components\": [" }
    NF == 2 {
        split($2, words, " ")
        name = words[1]; version = substr(words[2], 2); licence = $1
        if (seen[name, version]++) next
        # A slash is the legacy spelling of OR.
        gsub(/ *\/ */, " OR ", licence)
        printf "%s{\"type\": \"library\", \"name\": \"%s\", \"version\": \"%s\", ", count++ ? ",\n" : "", name, version
        sub(/\+/, "%2B", version)
        printf "\"purl\": \"pkg:cargo/%s@%s\", \"licenses\": [{\"expression\": \"%s\"}]}", name, version, licence
    }
    END { print "\n]}" }
'
