AFIELD_GO=program,cc AFIELD_STAY=cat,grep,seq,sleep exec "$A" run --spread $2 bash -c \
    "until ./program probe | grep running > /dev/null; do :; done; $1"
