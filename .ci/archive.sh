# Sourced by the other scripts here: finds this host's Debian mirror.

# Prints the URI of the apt source, in either format, that has the release or suite $1. Prints nothing if there is
# none.
archive_uri() {
    awk -v suite="$1" '
        FILENAME ~ /\.sources$/ {
            if (/^URIs:/) uri = $2
            if (/^Suites:/) for (i = 2; i <= NF; i++) if ($i == suite) { print uri; exit }
            next
        }
        /^deb / { for (i = 2; i < NF; i++) if ($(i + 1) == suite) { print $i; exit } }
    ' /etc/apt/sources.list.d/*.sources /etc/apt/sources.list /etc/apt/sources.list.d/*.list 2>/dev/null || true
}
