/* A minimal parser for the flattened device tree (Devicetree Specification 0.4, section 5). */
#include "tiny.h"

static u32 be32(const u8 *p)
{
    return (u32)p[0] << 24 | (u32)p[1] << 16 | (u32)p[2] << 8 | p[3];
}

const u8 *fdt_property(const u8 *fdt, const char *name)
{
    const u8 *p = fdt + be32(fdt + 8), *names = fdt + be32(fdt + 12);
    for (;;) {
        u32 token = be32(p);
        p += 4;
        if (token == 1)
            p += (strlen((const char *)p) + 4) & ~3ul;
        else if (token == 3) {
            u32 len = be32(p);
            if (same(names + be32(p + 4), name, strlen(name) + 1))
                return p + 8;
            p += 8 + ((len + 3) & ~3u);
        } else if (token == 9)
            return 0;
    }
}
