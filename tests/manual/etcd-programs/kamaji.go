// Makes the calls that Kamaji makes for a tenant, in its order, and expects the errors that it tests for.
// They are those of internal/datastore/etcd.go in github.com/clastix/kamaji, at commit ddbabd8.

package main

import (
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
)

// tenant has a user, a role and a prefix with the same name.
type tenant struct {
	*etcd.Client
	name, prefix string
}

func newTenant(folder string, urls []string) tenant {
	name := certificate(folder).Leaf.Subject.CommonName
	return tenant{connect(folder, urls), name, "/" + name + "/"}
}

// create sends each call to the next node, without a pause or a retry.
func (tenant tenant) create(root *etcd.Client) {
	must(root.AuthStatus(ctx))
	expect(failure(root.UserGet(ctx, tenant.name)), rpctypes.ErrUserNotFound)
	must(root.UserAddWithOptions(ctx, tenant.name, "unused", &etcd.UserAddOptions{NoPassword: true}))
	expect(failure(root.RoleGet(ctx, tenant.name)), rpctypes.ErrRoleNotFound)
	must(root.RoleAdd(ctx, tenant.name))
	end := etcd.GetPrefixRangeEnd(tenant.prefix)
	must(root.RoleGrantPermission(ctx, tenant.name, tenant.prefix, end, etcd.PermissionType(etcd.PermReadWrite)))
	must(root.UserGrantRole(ctx, tenant.name, tenant.name))
	tenant.requireRole(root)
}

func (tenant tenant) requireRole(root *etcd.Client) {
	must(root.RoleGet(ctx, tenant.name))
	require(slices.Contains(must(root.UserGet(ctx, tenant.name)).Roles, tenant.name), "the user has its role")
}

// remove deletes the role while the user still has it.
func (tenant tenant) remove(root *etcd.Client) {
	tenant.requireRole(root)
	must(root.RoleDelete(ctx, tenant.name))
	require(must(root.Delete(ctx, tenant.prefix, etcd.WithPrefix())).Deleted == 1, "Kamaji deletes the tenant's key")
	require(len(must(root.UserGet(ctx, tenant.name)).Roles) == 0, "the user has lost its role")
	must(root.UserDelete(ctx, tenant.name))
}

// work makes the kinds of calls that the tenant's API server makes. Returns the lease of its key.
func (tenant tenant) work() etcd.LeaseID {
	key := tenant.prefix + "events/a"
	must(tenant.Status(ctx, tenant.Endpoints()[0]))
	list := must(tenant.Get(ctx, tenant.prefix, etcd.WithPrefix()))
	events := tenant.Watch(ctx, tenant.prefix, etcd.WithPrefix(), etcd.WithRev(list.Header.Revision+1))
	lease := must(tenant.Grant(ctx, 600)).ID
	isNew := etcd.Compare(etcd.ModRevision(key), "=", 0)
	require(must(tenant.Txn(ctx).If(isNew).Then(etcd.OpPut(key, "", etcd.WithLease(lease))).Commit()).Succeeded, "the key is new")
	require(len((<-events).Events) == 1, "the tenant sees its event")
	return lease
}

func (tenant tenant) requireRefusals(prefix string, lease etcd.LeaseID) {
	denied := rpctypes.ErrPermissionDenied
	expect(failure(tenant.Get(ctx, prefix, etcd.WithPrefix())), denied)
	expect(failure(tenant.Put(ctx, prefix+"a", "")), denied)
	expect(failure(tenant.Revoke(ctx, lease)), denied)
	expect(failure(tenant.RoleAdd(ctx, "more")), denied)
	reply := <-tenant.Watch(ctx, prefix, etcd.WithPrefix())
	require(reply.Err() != nil && strings.Contains(reply.Err().Error(), denied.Error()), "the watch is refused")
}

func kamaji(urls []string) {
	// Lets all nodes learn of a change. An API server takes longer than this to start.
	const pause = time.Second
	root := connect("root", urls)
	// The second round finds out whether the first has left something behind.
	for range 2 {
		one, other := newTenant("one", urls), newTenant("other", urls)
		one.create(root)
		other.create(root)
		time.Sleep(pause)
		one.requireRefusals(other.prefix, other.work())
		other.requireRefusals(one.prefix, one.work())
		// Kamaji moves a tenant to another etcd with these two calls.
		for _, row := range must(root.Get(ctx, one.prefix, etcd.WithPrefix())).Kvs {
			must(root.Put(ctx, string(row.Key), string(row.Value)))
		}
		one.remove(root)
		time.Sleep(pause)
		for range urls {
			require(failure(one.Put(ctx, one.prefix+"a", "")) != nil, "a deleted tenant cannot write")
			require(must(other.Get(ctx, other.prefix, etcd.WithPrefix())).Count == 1, "the other tenant keeps its key")
		}
		other.remove(root)
	}
}
