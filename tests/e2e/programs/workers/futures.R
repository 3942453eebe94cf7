# futures.R PLAN. Four futures repeat a computation until the file `enough` exists.
library(future)
do.call(plan, list(commandArgs(TRUE)[1], workers = 4))
futures <- lapply(1:4, function(n) future({
    file.create(paste0("started.", Sys.getpid()))
    repeat {
        set.seed(n)
        result <- median(replicate(200, mean(sample(1000, replace = TRUE))))
        if (file.exists("enough")) break
    }
    result
}, seed = TRUE))
print(unlist(value(futures)))
