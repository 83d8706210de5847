// The profiler's signal handler asks for the function of each address on a stack, only to group equal stacks. libunwind
// takes a lock for an address without unwind tables, and then reads the tables of all functions. That takes milliseconds,
// and musl has no tables. The address itself groups stacks well enough.
void *__wrap__Unwind_FindEnclosingFunction(void *address) {
    return address;
}
