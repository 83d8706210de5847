// The profiler's signal handler looks up the enclosing function of each stack address, only to group identical stacks.
// For an address without unwind tables, libunwind takes a lock and scans the tables of all functions, which takes
// milliseconds. musl's functions have no such tables. Returning the address itself groups stacks well enough.
void *__wrap__Unwind_FindEnclosingFunction(void *address) {
    return address;
}
