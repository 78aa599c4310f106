-- A wholesaler in the manner of TPC-C, much smaller: its five transactions in its mix, one warehouse, no think time.
create table district (d int primary key, next_order int, paid numeric);
create table customer (d int, c int, balance numeric, notes text, primary key (d, c));
create table stock (item int primary key, price numeric, quantity int);
create table orders (d int, o int, c int, delivered bool, primary key (d, o));
create table line (d int, o int, item int, amount numeric, primary key (d, o, item));
create table history (d int, c int, amount numeric, at timestamp);
create index on orders (d, c, o);
create index on orders (d, o) where not delivered;
insert into district select d, 0, 0 from generate_series(1, 10) d;
insert into customer select d, c, 0, repeat('x', 300) from generate_series(1, 10) d, generate_series(1, 300) c;
insert into stock select item, item % 100 + 1, 100 from generate_series(1, 10000) item;
analyze district, customer, stock;

create function business() returns numeric language plpgsql as $$
declare
    kind int := random(1, 100);
    here int := random(1, 10);
    who int := random(1, 300);
    number int;
    wanted int;
    total numeric := random(1, 5000);
begin
    if kind <= 45 then -- new order; items in rising order, so that no two wait for each other
        update district set next_order = next_order + 1 where d = here returning next_order into number;
        insert into orders values (here, number, who, false);
        for wanted in select distinct random(1, 10000) from generate_series(1, 10) order by 1 loop
            update stock set quantity = (quantity + 95) % 100 where item = wanted returning 5 * price into total;
            insert into line values (here, number, wanted, total);
        end loop;
    elsif kind <= 88 then -- payment
        update district set paid = paid + total where d = here;
        update customer set balance = balance - total where (d, c) = (here, who);
        insert into history values (here, who, total, now());
    elsif kind <= 92 then -- order status
        select max(o) into number from orders where (d, c) = (here, who);
        select sum(amount) into total from line where (d, o) = (here, number);
    elsif kind <= 96 then -- delivery
        select min(o) into number from orders where d = here and not delivered;
        update orders set delivered = true where (d, o) = (here, number) and not delivered returning c into who;
        select sum(amount) into total from line where (d, o) = (here, number);
        update customer set balance = balance + total where (d, c) = (here, who);
    else -- stock level
        select next_order - 20 into number from district where d = here;
        select count(distinct item) into total from line join stock using (item)
        where d = here and o > number and quantity < 15;
    end if;
    return total;
end $$;
