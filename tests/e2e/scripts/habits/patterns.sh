printf '%s\n' 'volumes = ["build", "*/target"]' 'own = ["**/node_modules"]' 'copy = ["build/*.{h,c}"]' >afield.toml
afield init --approve 2>../at-approval
job true 2>../in-job
for file in ../at-approval ../in-job; do
    grep -F 'afield.toml: `*/target` in `volumes` looks like a pattern' $file
    grep -F '`**/node_modules` in `own` looks like a pattern' $file
    grep -F '`build/*.{h,c}` in `copy` may not match' $file
done
