#!/bin/sh
# Prints what kvnode and kvctl are made of, as CycloneDX JSON: each package that cargo links into them,
# or runs as a macro, with its version and licence. The image has it as /usr/share/quorate/sbom.json.
set -eu

packages="$(cargo tree --locked --package quorate-kvnode --package quorate-kvctl --edges normal \
    --prefix none --format '{l}|{p}')"
echo "$packages" | awk -F'|' '
    BEGIN { print "{\"bomFormat\": \"CycloneDX\", \"specVersion\": \"1.5\", \"version\": 1, \"components\": [" }
    NF == 2 {
        split($2, words, " ")
        name = words[1]; version = substr(words[2], 2); licence = $1
        if (seen[name, version]++) next
        # An older way to write a choice.
        gsub(/ *\/ */, " OR ", licence)
        printf "%s{\"type\": \"library\", \"name\": \"%s\", \"version\": \"%s\", ", count++ ? ",\n" : "", name, version
        sub(/\+/, "%2B", version)
        printf "\"purl\": \"pkg:cargo/%s@%s\", \"licenses\": [{\"expression\": \"%s\"}]}", name, version, licence
    }
    END { print "\n]}" }
'
