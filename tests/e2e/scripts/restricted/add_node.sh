afield node remove node
line=$(AFIELD_RUNTIME_DIR=../node-run XDG_CONFIG_HOME=$PWD/../node-config $AS_NODE afield node --invite | grep -o "afield://[^ ]*" | head -1)
afield node add lab "$line" --restrict
fails 'node lab may not read' afield run --on lab cat ~/.ssh/id
