git add afield.toml; git commit -qm options
git checkout -q HEAD~
cd src; ignored 'main/afield.toml: is missing' --quiet
afield run --on big --no-project true 2>said; test ! -s said
git checkout -q -; applies

git rm -q ../afield.toml
says 'no longer applies' afield init --revoke
afield run --on big true 2>said; test ! -s said
refuses 'has no afield.toml' afield init --revoke
