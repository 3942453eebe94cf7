(cd out && find . -type f ! -name '.*' ! -name '*.log' ! -name '*.d' ! -path '*/fingerprint/*' -exec \
    md5sum {} + | sort -k2)
