reader afield run --on node2; ask visible
AFIELD_RUNTIME_DIR=../node2/run XDG_CONFIG_HOME=$PWD/../node2/config $AS_NODE afield node drain; ask visible; finish
reader afield run --on node; ask hidden
AFIELD_RUNTIME_DIR=../node-run XDG_CONFIG_HOME=$PWD/../node-config $AS_NODE afield node drain; runs_on embedded; ask hidden; finish
