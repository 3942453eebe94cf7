for instance in f1:outer f2:outer f1:inner f1:outer; do
    FLUX_ENCLOSING_ID=${instance%:*} FLUX_URI=local://$instance afield run true
done
test $(checked afield agent status | grep -c '^agent') = 3
